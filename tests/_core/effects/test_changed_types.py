"""A deploy changes what an effect is declared to return, and the recorded result of before is handed to its
body."""

from __future__ import annotations

import asyncio
import dataclasses
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.executing import executed
from support.own_log import log as own_log
from support.polling import eventually

from effectlog import (
    Applied,
    DecodingError,
    EffectConflict,
    EffectLog,
    EffectLogWarning,
    NotApplied,
    NotInDoubt,
    Retry,
    Run,
    RunRecord,
    RunState,
    current_transaction,
    durable_task,
    effect,
)
from effectlog._base.model import UNREADABLE_HERE
from effectlog._core.decorators.registry import _tasks
from effectlog._core.effects import replay
from effectlog._core.execution import outcome

log = own_log


@dataclasses.dataclass
class Charge:
    id: str


KINDS = ["sync", "async", "transactional"]
requests: list[str] = []
got: list[Any] = []


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(replay, "_FIRST_PAUSE", 0.02)
    monkeypatch.setattr(outcome, "GIVE_BACK_DELAY", 0.0)
    requests.clear()
    got.clear()
    yield
    _forget()


def _forget() -> None:
    """As in a process that never had the other version of the code."""
    _tasks.specs.pop("pays", None)
    _tasks._known.pop("pays", None)


def deploy(kind: str, returns: Any, value: Any, *, fails: bool = False) -> Any:
    """A task whose effect is declared to return ``returns``, and the first time returns ``value``."""
    _forget()

    def charge() -> Any:
        requests.append(kind)
        if kind == "transactional":
            assert current_transaction() is not None
        return value

    async def acharge() -> Any:
        return charge()

    for function in (charge, acharge):
        function.__annotations__["return"] = returns
    chosen = acharge if kind == "async" else charge
    charged: Any = effect(key="charge", name="charge", transactional=kind == "transactional")(chosen)

    @durable_task(name="pays", retry=Retry(max_attempts=1, delay=0.0))
    async def pays() -> str:
        got.append(await charged() if kind == "async" else charged())
        if fails:
            raise ConnectionError("after the charge")
        bool(got[-1])  # A stand-in fails the run here.
        return "paid"

    return pays


async def _fail_once(log: EffectLog, run: Run[Any]) -> None:
    """Let its only attempt fail after the effect, and give it another, for another version of the code."""
    async with log.worker():
        await eventually(run.record, lambda record: record.state.ended)
    await run.retry()


async def _run_in_a_script_until_warned(log: EffectLog, run: Run[Any], task: Any, warned: Any) -> None:
    """The run is given back at least twice, and more often if a busy script never had to wait for it."""
    running = asyncio.ensure_future(log.run(task))
    async with asyncio.timeout(20):
        await eventually(run.record, lambda record: len(_given_back(record)) >= 2 and len(warned) > 0)
    running.cancel()
    await asyncio.wait({running})


def _given_back(record: RunRecord) -> list[Any]:
    return [one for one in record.attempts if one.error and one.error.type == UNREADABLE_HERE]


CHANGES = [
    (str, "ch_1", int, str | int, "is a str, and charge is now declared to return int"),
    (list[str], ["a"], list[int], list[Any], r"is a list whose \[0\] is a str, and .* return list\[int\]"),
    (None, None, str, Any, "is None, and charge is now declared to return str"),
    (Charge, Charge("a"), int, Charge, "Charge, and charge is now declared to return int"),
]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("was", "value", "now", "then", "match"), CHANGES, ids=["str", "list", "none", "object"]
)
async def test_the_run_waits_for_a_declaration_that_fits_and_uses_up_no_attempt(
    log: EffectLog, kind: str, was: Any, value: Any, now: Any, then: Any, match: str
) -> None:
    run = await log.enqueue(deploy(kind, was, value, fails=True))
    await _fail_once(log, run)
    deploy(kind, now, value)
    async with log.worker():
        record = await eventually(run.record, lambda record: len(_given_back(record)) >= 2)
    given_back = _given_back(record)[0]
    assert given_back.outcome == "released"
    assert re.search(match, given_back.error.message)
    assert "Deploy a declaration that takes in both" in given_back.error.message
    assert len(got) == 1

    deploy(kind, then, value)
    async with log.worker():
        assert await run.result(10) == "paid"
    assert len(requests) == 1
    assert got[-1] == value
    assert [str(one.outcome) for one in (await run.record()).attempts].count("error") == 1


@pytest.mark.parametrize("kind", KINDS)
async def test_a_result_that_never_matched_its_annotation_is_still_replayed(
    log: EffectLog, kind: str
) -> None:
    """First time and replay are the same, whatever is declared."""
    run = await log.enqueue(deploy(kind, int, None, fails=True))
    await _fail_once(log, run)
    deploy(kind, int, None)
    async with log.worker():
        assert await run.result(10) == "paid"
    record = await run.record()
    assert [str(one.outcome) for one in record.attempts] == ["error", "succeeded"]
    assert got == [None, None]
    assert len(requests) == 1
    assert record.effects[0].evidence is None


@pytest.mark.slow
@allows("unstored-result")
async def test_a_resolved_value_can_be_replaced_after_the_return_type_changes(log: EffectLog) -> None:
    run = await log.enqueue(deploy("sync", object, open, fails=True))  # A function can't be stored.
    async with log.worker():
        await eventually(run.record, lambda record: record.state.ended)
        await log.resolve(run.id, "charge", Applied("ch_1"), by="ann")
        deploy("sync", int, "")
        await run.retry()
        record = await eventually(run.record, lambda record: record.state.ended)
        assert "supply the value with 'effectlog resolve" in record.error.message
        assert "the answer of ann was taken back" in record.effects[0].evidence
        with pytest.raises(NotInDoubt):  # It was sent, whatever it returned.
            await log.resolve(run.id, "charge", NotApplied(), by="ann")
        await log.resolve(run.id, "charge", Applied(7), by="ann")
        await run.retry()
        assert await run.result(10) == "paid"
    assert got[-1] == 7
    assert len(requests) == 1


async def test_log_run_warns_while_it_waits_for_a_matching_return_type(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outcome, "GIVE_BACK_DELAY", 0.3)  # Who finds the run due at once does not wait.
    keyed = deploy("sync", str, "ch_1", fails=True).with_options(idempotency_key="a")
    run = await log.enqueue(keyed)
    await _fail_once(log, run)
    keyed = deploy("sync", int, "").with_options(idempotency_key="a")
    with pytest.warns(
        EffectLogWarning, match="waits for another process: .* is a str, and charge is now declared"
    ) as warned:
        await _run_in_a_script_until_warned(log, run, keyed, warned)
    deploy("sync", str, "")
    async with log.worker():
        assert await run.result(10) == "paid"


async def test_a_changed_task_return_type_raises_and_keeps_the_stored_result(log: EffectLog) -> None:
    task = deploy("sync", str, "")
    key = "a"
    await log.run(task.with_options(idempotency_key=key))
    _forget()

    @durable_task(name="pays")
    async def pays() -> int:
        return 1

    run = await log.enqueue(pays.with_options(idempotency_key=key))
    with pytest.raises(DecodingError, match=f"run {run.id} is a str, and its task is declared to return int"):
        await run.result(10)
    assert (await run.record()).result == "paid"


# Danger: rows that name our types by the module they lie in are not understood any more. Errors and records
# were once stored as ``effectlog.errors.EffectConflict`` and ``effectlog.model:NotApplied``.

calls: list[str] = []


@effect(key="refuse", final=[EffectConflict])
async def refuse() -> None:
    calls.append("refuse")
    raise EffectConflict("no", run_id="elsewhere", effect_key="k", parameters=["p"])


@effect(key="answer", final=[EffectConflict])
async def answer() -> Any:
    calls.append("answer")
    return NotApplied(new_operation=True)


@durable_task
async def twice(seen: NotApplied, state: RunState) -> list[str]:
    kinds = [str(await answer()), str(seen), state.name]
    try:
        await refuse()
    except EffectConflict as error:
        kinds.append(getattr(error, "type_name", "not replayed"))
    if "again" not in calls:
        raise ConnectionError("not yet")
    return kinds


@pytest.fixture
def _no_calls() -> None:
    calls.clear()


RENAMED = {
    ("effects", "error_type"): ("effectlog.EffectConflict", "effectlog.errors.EffectConflict"),
    ("effects", "result"): ("effectlog:NotApplied", "effectlog.model:NotApplied"),
    ("runs", "args"): ("effectlog:NotApplied", "effectlog.model:NotApplied"),
}


def spell_as_before(path: Path) -> None:
    """Write the names of our types as older builds did."""
    with sqlite3.connect(path) as connection:
        for (table, column), (now, then) in RENAMED.items():
            read = f"SELECT rowid, {column} FROM effectlog_{table} WHERE {column} IS NOT NULL"
            changed = 0
            for rowid, value in connection.execute(read).fetchall():
                old = (
                    value.replace(now, then)
                    if isinstance(value, str)
                    else value.replace(now.encode(), then.encode())
                )
                connection.execute(f"UPDATE effectlog_{table} SET {column} = ? WHERE rowid = ?", (old, rowid))
                changed += old != value
            assert changed == 1, (table, column)
    connection.close()


@pytest.mark.slow
@pytest.mark.usefixtures("_no_calls")
async def test_a_run_recorded_in_the_older_spelling_goes_on(tmp_path: Path) -> None:
    path = tmp_path / "runs.db"
    async with EffectLog(str(path), check_store=False) as log:
        record = await executed(log, twice.with_options(idempotency_key="k"), NotApplied(), RunState.HELD)
    assert record.state is RunState.FAILED
    spell_as_before(path)
    calls.append("again")
    async with EffectLog(str(path), check_store=False) as log:
        same = await log.enqueue(
            twice.with_options(idempotency_key="k"), NotApplied(), RunState.HELD
        )  # The fingerprints of arguments don't depend on the spelling.
        assert same.id == record.id
        await same.retry()
        async with log.worker(tasks=[twice]):
            kinds = await same.result(timeout=10)
        assert kinds == [
            "NotApplied(new_operation=True)",
            "NotApplied(new_operation=False)",
            "HELD",
            "effectlog.EffectConflict",
        ]
        assert calls == ["answer", "refuse", "again"]
