"""Danger: an answer is lost without any crash, and the request is repeated in silence.

Kind of destination by policy by whether the request took effect, tried again by the run and by the effect
itself.
"""

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from matrix_tasks import CELLS, TASKS, Cell
from support.matrix_harness import Seen, destinations, enqueue, seen, settled, unsafe, wrong
from support.polling import eventually

from effectlog import EffectLog, Retry, durable_task, effect, operation_id
from effectlog._core.engine import batches
from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing.destinations import KINDS, CountingDestination, Fault, send

PROMPT = [cell for cell in CELLS if cell.kind != "late"]


def expected(cell: Cell, *, applied: bool) -> Seen:
    if cell.policy == "hold" or (cell.policy == "look-up" and not cell.searchable):
        return Seen(1, int(applied), "held")
    if cell.policy == "look-up" and applied:
        return Seen(1, 1, "succeeded")
    return Seen(2, 1 if cell.keyed or not applied else 2, "succeeded")


@pytest.mark.slow
@pytest.mark.parametrize("applied", [True, False], ids=["applied", "not applied"])
@pytest.mark.parametrize("form", list(TASKS))
async def test_a_lost_answer_gives_each_policys_expected_outcome(
    tmp_path: Path, form: str, applied: bool
) -> None:
    with destinations(PROMPT) as found:
        for destination in found.values():
            destination.next_request(Fault(applies=applied, lose=True))
        async with EffectLog(tmp_path / "runs.db", check_store=False) as log:
            runs = await enqueue(log, form, PROMPT)
            async with log.worker(tasks=[TASKS[form]]):
                await settled(runs)
            answered = await seen(runs, found)
            records = {cell: await run.record() for cell, run in runs.items()}
    assert not unsafe(answered)
    assert not wrong(answered, lambda cell: expected(cell, applied=applied))
    for cell, record in records.items():
        assert record.effects[0].requests == answered[cell].requests, cell
        held_or_inside = form == "inside" or cell.policy == "hold"
        assert len(record.attempts) == (1 if held_or_inside else 2) + (form == "approved"), cell


@pytest.mark.slow
@pytest.mark.parametrize("form", list(TASKS))
async def test_an_http_500_is_handled_as_a_doubt_under_each_policy(tmp_path: Path, form: str) -> None:
    """A 500 whose request did nothing looks like one whose request did: held, looked up, or sent with the
    same id."""
    replaying = {"replay_errors", "new_key"}
    cells = [cell for cell in PROMPT if cell.kind not in replaying]
    with destinations(cells) as found:
        for destination in found.values():
            destination.next_request(Fault(applies=False, status=500))
        async with EffectLog(tmp_path / "runs.db", check_store=False) as log:
            runs = await enqueue(log, form, cells)
            async with log.worker(tasks=[TASKS[form]]):
                await settled(runs)
            answered = await seen(runs, found)
    assert not wrong(answered, lambda cell: expected(cell, applied=False))


# Danger: the destination accepted and the store fails right then, so the next attempt sends a second time.

url = ""


@pytest.fixture
def destination(monkeypatch: pytest.MonkeyPatch) -> Iterator[CountingDestination]:
    with CountingDestination("replay") as running:
        monkeypatch.setitem(globals(), "url", running.url)
        yield running


class FullDisk(SqliteStore):
    """A disk that is full whenever a result is to be written, until it is cleaned up."""

    full = True

    async def apply(self, commands: Sequence[c.Command]) -> list[Any]:
        completes = any(
            isinstance(command, c.FinishEffect) and command.outcome is c.RequestOutcome.COMPLETED
            for command in commands
        )
        if completes and self.full:
            raise StoreError("the disk is full")
        return await super().apply(commands)


def declare(policy: str) -> Any:
    @effect(key="send", name=f"unrecorded/{policy}", destination=KINDS["replay"].contract, in_doubt=policy)
    def send_it() -> str:
        return str(send(url, {"operation": "one"}, key=operation_id())["id"])

    return send_it


EFFECTS = {policy: declare(policy) for policy in ("resend", "hold")}


@durable_task(name="unrecorded", retry=Retry(max_attempts=2, delay=0.0))
def task(policy: str) -> str:
    result: str = EFFECTS[policy]()
    return result


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "requests"), [("resend", 2), ("hold", 1)])
async def test_an_unrecorded_result_leads_to_a_same_key_resend_or_a_hold(
    path: str,
    destination: CountingDestination,
    until: Any,
    policy: str,
    requests: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batches, "LATE", 0.2)
    async with EffectLog(path, check_store=False) as log:
        run = await log.enqueue(task, policy)
    async with EffectLog(FullDisk(path), lease=0.5, check_store=False) as broken, broken.worker():
        doomed = await broken.get_run(run.id)
        await asyncio.to_thread(destination.wait_for_effects, 1)
        await eventually(doomed.record, lambda record: record.attempts[0].outcome is not None, timeout=20)
    async with EffectLog(path, check_store=False) as log, log.worker():
        record = await until(await log.get_run(run.id), "held", "succeeded", "failed")
    assert record.state == ("succeeded" if policy == "resend" else "held")
    assert len(destination.effects()) == 1
    assert len(destination.requests()) >= requests
    assert len({seen.key for seen in destination.requests()}) == 1
