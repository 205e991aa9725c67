"""Danger: a script that was killed a few times ends for good, though each attempt has got on.

Or one that gets nowhere is executed for ever.
"""

from __future__ import annotations

import asyncio

import pytest
from support.on_each_store import reached
from support.worker_processes import Field
from worker_app import crawls, gets_stuck

from effectlog import EffectLog, Retry, RunRecord, RunState, durable_task
from effectlog._base.model import AttemptOutcome, EffectState, MarkKind, Policy
from effectlog._core.execution.crash_count import crashes_without_progress
from effectlog.store import commands as c
from effectlog.store.rows import AttemptRow, EffectRow, MarkRow, RunRow, StoredRun

PAGES = 18
KILLS = 6
"""More than ``Retry()`` allows in one place."""
ATTEMPTS = 6
CRASHED = AttemptOutcome.EXPIRED


@pytest.fixture(params=["sqlite", "postgresql"])
def shared(request: pytest.FixtureRequest, field: Field) -> Field:
    """Both stores."""
    if request.param == "postgresql":
        field.db = request.getfixturevalue("postgres_database")
    return field


async def _executed(field: Field, command: str, **options: object) -> RunRecord:
    """Start a process whenever the last one was killed, until the run has ended."""
    async with EffectLog(field.db) as log:
        process = field.start(command, **options)
        while not any(record.state.ended for record in await log.list_runs()):
            if process.exit_code is not None:
                process = field.start(command, **options)
            await asyncio.sleep(0.02)
        (record,) = await log.list_runs()
        return record


async def test_a_script_is_killed_and_started_again_and_again(shared: Field) -> None:
    record = await _executed(shared, "inline", task="crawls", args=[PAGES], key="crawl")
    assert (record.state, record.result) == (RunState.SUCCEEDED, sum(range(PAGES)))
    assert [attempt.outcome for attempt in record.attempts] == [CRASHED] * KILLS + [AttemptOutcome.SUCCEEDED]
    assert len(shared.whats()) == PAGES + KILLS, "only what a kill interrupted is fetched again"


@pytest.mark.slow
async def test_the_workers_of_a_run_are_killed_one_after_the_other(shared: Field) -> None:
    async with EffectLog(shared.db) as log:
        await log.enqueue(crawls, PAGES)
    record = await _executed(shared, "work")
    assert (record.state, record.result) == (RunState.SUCCEEDED, sum(range(PAGES)))
    assert len(record.attempts) == KILLS + 1


async def test_a_run_gets_stuck_after_it_has_got_on(field: Field) -> None:
    async with EffectLog(field.db) as log:
        await log.enqueue(gets_stuck, 6)
    record = await _executed(field, "work")
    assert record.state is RunState.FAILED
    # Two kills on the way, and then five in one place.
    assert field.whats().count("stuck") == 5
    assert record.error is not None
    assert "crash 7, 5 since it last recorded something new" in record.error.message


# --- what counts as getting on -------------------------------------------------------------------


def _effect(
    attempt: int, state: EffectState = EffectState.COMPLETED, of: str = "", **more: object
) -> EffectRow:
    return EffectRow(
        "r",
        f"key {attempt}",
        "charge",
        "",
        {"order": of or str(attempt)},
        Policy.RESEND,
        state=state,
        attempt=attempt,
        **more,  # type: ignore[arg-type]
    )


def _mark(attempt: int, kind: MarkKind) -> MarkRow:
    return MarkRow("r", kind, f"{kind} {attempt}", None, attempt + 0.5)


def _run(effects: list[EffectRow], marks: list[MarkRow]) -> StoredRun:
    """Attempt n began at the time n. The last one is still to be ended."""
    row = RunRow("r", "t", RunState.RUNNING, 0.0, attempt=ATTEMPTS)
    ended = [AttemptRow("r", n, "", "", n, n + 0.9, CRASHED) for n in range(1, ATTEMPTS)]
    return StoredRun(
        row,
        b"",
        0.0,
        attempts=[*ended, AttemptRow("r", ATTEMPTS, "", "", ATTEMPTS)],
        effects=effects,
        marks=marks,
    )


EACH = range(1, ATTEMPTS + 1)


@pytest.mark.parametrize(
    ("effects", "marks", "crashes"),
    [
        ([], [], ATTEMPTS),
        ([_effect(n) for n in EACH], [], 1),
        ([_effect(4)], [], 3),
        ([_effect(n, EffectState.FAILED, final=True) for n in EACH], [], 1),
        ([_effect(6, EffectState.STARTED)], [], ATTEMPTS),
        ([_effect(6, EffectState.FAILED)], [], ATTEMPTS),
        # The same again under keys that change.
        ([_effect(n, of="A-42") for n in EACH], [], ATTEMPTS),
        # A look-up in the sixth attempt found out what the fifth has done.
        ([_effect(5, resolved_by="look-up", finished_at=6.5)], [], 1),
        ([], [_mark(n, MarkKind.FACT) for n in EACH], 1),
        ([], [_mark(3, MarkKind.TIMER)], 4),
        ([], [_mark(n, MarkKind.SIGNAL) for n in EACH], ATTEMPTS),
        ([], [_mark(n, MarkKind.DOUBT) for n in EACH], ATTEMPTS),
        ([], [_mark(n, MarkKind.QUESTION) for n in EACH], ATTEMPTS),
    ],
    ids=[
        "nothing recorded",
        "an effect each time",
        "an effect once",
        "a definite no each time",
        "only started",
        "not applied",
        "another key each time",
        "looked up",
        "a fact each time",
        "a timer once",
        "signals from outside",
        "looks at a doubt",
        "questions",
    ],
)
def test_crashes_count_from_the_last_new_record(
    effects: list[EffectRow], marks: list[MarkRow], crashes: int
) -> None:
    assert crashes_without_progress(_run(effects, marks), ATTEMPTS) == crashes


def test_a_record_from_before_the_clock_was_set_back_is_not_new() -> None:
    run = _run([], [_mark(1, MarkKind.FACT)])
    for attempt in run.attempts[1:]:
        attempt.started_at -= 1.0  # As if each had been under way when the fact was recorded.
        attempt.ended_at = 9.0
    assert crashes_without_progress(run, ATTEMPTS) == ATTEMPTS


async def test_the_limit_holds_though_a_worker_that_lacks_the_task_has_taken_over(log: EffectLog) -> None:
    begun = []

    @durable_task(name="may crash once", retry=Retry(max_crashes=1))
    def fragile() -> None:
        begun.append(1)

    run = await log.enqueue(fragile)
    await log._engine.commit(c.Claim("ghost", "ghost", 0.05, (), 1, run_id=run.id))
    async with log.worker(tasks=[crawls]):
        await reached(run, "pending")
    async with log.worker(tasks=[fragile]):
        record = await reached(run, "failed", "succeeded")
    assert (record.state, begun) == ("failed", [])
