"""Danger: an operator retries an undone run, or can't tell whether its undo has ended or needs them."""

from __future__ import annotations

import asyncio
import contextlib

import httpx
import pytest
from support.allowed_warnings import allows
from support.on_each_store import reached

from effectlog import Destination, EffectLog, Retry, RunFailed, durable_task, effect, operation_id, sleep
from effectlog._base.model import AttemptOutcome, RunState
from effectlog.store import commands as c
from effectlog.ui import asgi

pytestmark = allows("no-key")

undone: list[str] = []
lost: set[str] = set()


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    undone.clear()
    lost.clear()


@effect(key="cancel:{what}", in_doubt="hold")
async def cancel_booking(what: str) -> None:
    undone.append(what)
    if f"undo {what}" in lost:
        raise TimeoutError


AGENCY = Destination("agency", key_field="Idempotency-Key", retention=3600, settle=0)


@effect(key="book:{what}", destination=AGENCY, final=LookupError, undo=cancel_booking)
async def book(what: str) -> None:
    operation_id()
    if "sold out" in lost:
        raise LookupError
    if what in lost:
        raise TimeoutError


@effect(key="mail")
async def mail() -> None: ...


@durable_task(name="operated trip", retry=Retry(max_attempts=1))
async def trip(waits: bool = False) -> None:
    await book("flight")
    await mail()
    await book("hotel")
    if waits:
        await sleep("a day", 86_400)
    raise LookupError("no car")


async def failed_trip(log: EffectLog) -> str:
    """Execute the trip, or its undo, as far as it goes."""
    with contextlib.suppress(RunFailed):
        await log.run(trip.with_options(idempotency_key="T-1"))
    return (await log.find_run(trip, "T-1")).id


async def test_show_follows_an_undo_from_its_request_to_its_end(terminal) -> None:
    async with terminal.log() as log:
        run_id = await failed_trip(log)
        assert "effectlog retry" in terminal.inside("show", run_id).out
        assert terminal.inside("undo", run_id).code == 2  # It needs a name.
        begun = terminal.inside("undo", run_id[-8:], "--by", "ann")
        (child,) = await log.list_runs(parent_id=run_id)
        assert begun.out == f"run {run_id} is being undone by run {child.id} (run key T-1 of {run_id[-8:]})\n"
        assert "Start a worker that imports the task" in begun.err
        assert "being undone; LookupError" in terminal.inside("runs").out
        assert "Its undo has begun" in " ".join(terminal.inside("doctor").out.split())
        assert "already has its undo" in terminal.inside("undo", run_id, "--by", "bob").out
        shown = terminal.inside("show", run_id).out
        assert "undo        being undone\n" in shown
        assert f"effectlog show {child.id}" in shown
        assert "effectlog retry" not in shown

        lost.add("undo hotel")
        await failed_trip(log)
        assert "undo needs a person: its run is held" in terminal.inside("show", run_id).out
        terminal.inside("resolve", child.id, "undo:book:hotel", "--applied", "null", "--by", "ann")
        await failed_trip(log)
        assert "undo        undone; no undo for 'mail'\n" in terminal.inside("show", run_id).out
        assert undone == ["hotel", "flight"]

        retried = terminal.inside("retry", run_id)
        assert retried.code == 1
        assert "its recorded results no longer hold. See the run for the next step" in retried.err
        assert "on_dead" not in retried.err
        async with httpx.AsyncClient(transport=httpx.ASGITransport(asgi(log, lambda *_: "ann"))) as desk:
            page = (await desk.get(f"http://localhost/runs/{run_id}")).text
        assert "<dt>Undo</dt>" in page
        assert f"/runs/{run_id}/retry" not in page

        await log.purge(0, "succeeded")
        assert "undo begun by ann; its run has been purged" in terminal.inside("show", run_id).out
        assert "an undo was begun before" in terminal.inside("undo", run_id, "--by", "ann").err


async def test_a_doubt_is_named_and_a_late_success_is_shown(terminal) -> None:
    lost.add("hotel")
    async with terminal.log() as log:
        run_id = await failed_trip(log)
        refused = terminal.inside("undo", "--task", "operated trip", "--by", "ann")
        assert f"skipped: run {run_id} is not undone: effect 'book:hotel' is in doubt" in refused.out
        terminal.inside("resolve", run_id, "book:hotel", "--not-applied", "--by", "ann")
        assert terminal.inside("undo", run_id, "--by", "ann", "--json").json["done"] == [run_id]
        await failed_trip(log)
        late = c.FinishEffect(c.Fence(run_id, 1), "book:hotel", c.RequestOutcome.COMPLETED, result=b"null")
        await log.run_service.engine.commit(late)
        shown = terminal.inside("show", run_id).out
    assert undone == ["flight"]
    assert "undo needs a person: effect 'book:hotel' was reported as applied after" in shown


@pytest.mark.parametrize("reported", [True, False])
async def test_a_request_before_a_final_error_is_undone_if_reported_and_else_named(
    terminal, reported
) -> None:
    lost.add("hotel")
    async with terminal.log() as log:
        run = await log.get_run(await failed_trip(log))
        lost.add("sold out")
        await run.retry()
        await failed_trip(log)
        if reported:
            late = c.FinishEffect(
                c.Fence(run.id, 1), "book:hotel", c.RequestOutcome.COMPLETED, result=b"null"
            )
            await log.run_service.engine.commit(late)
        await run.undo(by="ann")
        await failed_trip(log)
    assert undone == (["hotel", "flight"] if reported else ["flight"])
    assert ("may have applied 'book:hotel'" in terminal.inside("show", run.id).out) != reported


async def test_a_success_that_is_reported_between_a_decision_and_a_takeover_is_undone(terminal) -> None:
    lost.add("hotel")
    async with terminal.log() as log:
        run = await log.get_run(await failed_trip(log))
        await run.retry()
        (row,) = [row for row in (await log.run_service.stored(run.id)).effects if row.unsettled]
        second, gone = c.Fence(run.id, 2), frozenset({"gone"})
        resend = (row.name, row.operation_id, row.generation, row.fingerprints, row.policy, row.first_request)
        for command in (
            c.Claim("gone", "worker", 30.0, (c.TaskLimit(("operated trip",)),), 1),
            c.StartEffect(second, row.key, row.version, *resend),
            c.SettleEffect(run.id, row.key, applied=False, by="ann", dead_owners=gone),
            c.FinishEffect(c.Fence(run.id, 1), row.key, c.RequestOutcome.COMPLETED, result=b"null"),
            c.EndAttempt(second, AttemptOutcome.ERROR, RunState.FAILED, c.Guard.LAPSED, gone),
        ):
            (outcome,) = await log.run_service.engine.commit(command)
            assert not isinstance(outcome, c.Refused), command
        await run.undo(by="ann")
        await failed_trip(log)
    assert undone == ["hotel", "flight"]


async def test_a_filter_skips_runs_that_would_only_lose_their_retry(terminal) -> None:
    @durable_task(name="nothing to undo", retry=Retry(max_attempts=1))
    async def mails() -> None:
        await mail()
        raise LookupError

    async with terminal.log() as log:
        with pytest.raises(RunFailed):
            await log.run(mails)
        run_id = await failed_trip(log)
    found = terminal.inside("undo", "--state", "failed", "--by", "ann", "--json").json
    assert found["done"] == [run_id]
    assert ["none of its effects was made with undo=" in why for why in found["refused"].values()] == [True]


async def test_cancel_with_undo_ends_a_waiting_run_and_undoes_it(terminal) -> None:
    async with terminal.log() as log, log.worker(tasks=[trip]):
        run = await log.enqueue(trip, True)
        await reached(run, "waiting")
        done = await asyncio.to_thread(terminal.inside, "cancel", run.id, "--undo")
        assert done.out.startswith(f"run {run.id} is being undone by run ")
        await (await run.undo(by="ann")).result(20)
        assert (await run.record()).state == "cancelled"
    assert undone == ["hotel", "flight"]
