"""Danger: a run that sleeps keeps its worker's place, its lease or its memory, or sleeps again from the
beginning."""

from __future__ import annotations

import asyncio
import threading
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually

from effectlog import (
    AttemptOutcome,
    ConfigurationError,
    EffectLog,
    EffectLogWarning,
    MarkKind,
    Retry,
    Run,
    RunFailed,
    RunState,
    blocking,
    current_attempt,
    durable_task,
    effect,
    sleep,
    sleep_until,
)
from effectlog.store.sqlite import SqliteStore, database_file
from effectlog.testing import MovableClock

LONG = 1.2
"""Seconds that park a run, and no more than a test can wait for."""
seen: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_seen() -> None:
    seen.clear()


async def in_state(run: Run[Any], state: RunState) -> None:
    """Wait until the run is in this state."""
    await eventually(run.record, lambda record: record.state is state, timeout=20)


@effect(key="note:{what}")
async def note(what: str) -> str:
    seen.append(what)
    return what


@durable_task(name="notes around a nap")
async def naps(seconds: float) -> str:
    await note("before")
    try:
        await sleep("nap", seconds)
    finally:
        seen.append("finally")
    return await note("after")


async def test_a_parked_run_has_no_owner_and_its_effects_are_replayed_when_it_wakes(log: EffectLog) -> None:
    async with log.worker(concurrency=1):
        run = await log.enqueue(naps, LONG)
        await in_state(run, RunState.WAITING)
        waiting = await run.record()
        assert waiting.waiting is not None
        assert (waiting.waiting.kind, waiting.waiting.key) == (MarkKind.TIMER, "nap")
        assert waiting.waiting.until == waiting.due_at
        # Its place is free: another run is executed in the only one there is.
        assert await (await log.enqueue(naps, 0.01)).result(10) == "after"
        assert await run.result(10) == "after"
    record = await run.record()
    assert [attempt.outcome for attempt in record.attempts] == [
        AttemptOutcome.WAITED,
        AttemptOutcome.SUCCEEDED,
    ]
    assert [effect.requests for effect in record.effects] == [1, 1]
    assert record.attempts[1].started_at >= record.marks[0].value


async def test_a_short_sleep_parks_nothing_and_records_nothing(log: EffectLog) -> None:
    run = await log.run(naps, 0.05)
    assert run == "after"
    (stored,) = await log.list_runs()
    record = await (await log.get_run(stored.id)).record()
    assert (len(record.attempts), record.marks) == (1, ())


@durable_task(name="naps in a thread")
def naps_in_a_thread() -> int:
    blocking.sleep("first", 3600.0)
    blocking.sleep_until("past", datetime(2020, 1, 1, tzinfo=UTC))
    return threading.active_count()


async def test_a_sync_task_sleeps_without_its_thread(log: EffectLog, store: str) -> None:
    async with log.worker():
        run = await log.enqueue(naps_in_a_thread)
        await in_state(run, RunState.WAITING)
        for thread in threading.enumerate():
            if thread.name == "effectlog-naps in a thread":  # It hands its end over first, and then exits.
                await asyncio.to_thread(thread.join, 20)
        assert not [thread for thread in threading.enumerate() if thread.name == "effectlog-naps in a thread"]
        assert (await run.record()).state is RunState.WAITING
        if "://" in store:
            from effectlog.store.postgres import schema

            await schema.let_time_pass(store, "effectlog", 3600.0)
        else:
            database_file.let_time_pass(store, 3600.0)
        await run.result(10)


@durable_task(name="sleeps a year")
async def sleeps_a_year(seconds: float | None) -> str:
    if seconds is None:
        await sleep_until("year", datetime(2030, 6, 1, tzinfo=UTC))
    else:
        await sleep("year", seconds)
    return "woke"


@pytest.mark.timed
async def test_a_year_passes_at_once_on_a_clock_that_is_moved(
    tmp_path: Path, movable_clock: MovableClock
) -> None:
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=movable_clock)) as log, log.worker():
        run = await log.enqueue(sleeps_a_year, timedelta(days=365).total_seconds())
        await in_state(run, RunState.WAITING)
        movable_clock.advance(timedelta(days=364))
        await asyncio.sleep(0.1)
        assert (await run.record()).state is RunState.WAITING
        movable_clock.advance(timedelta(days=2))
        began = time.monotonic()
        assert await run.result(10) == "woke"
        assert time.monotonic() - began < 0.9  # It is told, and does not wait for its look once a second.


async def test_a_sleep_keeps_its_recorded_end_when_the_duration_changes(
    tmp_path: Path, movable_clock: MovableClock
) -> None:
    declared = [3600.0]

    @durable_task(name="redeclared")
    async def redeclared() -> float:
        await sleep("nap", declared[0])
        return declared[0]

    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=movable_clock)) as log:
        run = await log.enqueue(redeclared)
        async with log.worker():
            await in_state(run, RunState.WAITING)
        before = (await run.record()).marks
        declared[0] = 7200.0
        movable_clock.advance(3601.0)
        async with log.worker():
            assert await run.result(10) == 7200.0
        assert (await run.record()).marks == before


async def test_a_renamed_sleep_key_starts_a_new_sleep_and_warns(
    tmp_path: Path, movable_clock: MovableClock
) -> None:
    key = ["old"]

    @durable_task(name="renamed wait")
    async def renamed_wait() -> str:
        await sleep(key[0], 3600.0)
        return key[0]

    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=movable_clock)) as log:
        run = await log.enqueue(renamed_wait)
        async with log.worker():
            await in_state(run, RunState.WAITING)
        key[0] = "new"
        movable_clock.advance(3601.0)
        async with log.worker():
            await eventually(run.record, lambda record: len(record.marks) >= 2, timeout=20)
            await in_state(run, RunState.WAITING)
        movable_clock.advance(3601.0)
        with pytest.warns(
            EffectLogWarning, match="did not ask for what an earlier attempt recorded: timer 'old'"
        ):
            async with log.worker():
                assert await run.result(10) == "new"


@durable_task(name="swallows", retry=Retry(max_attempts=1))
async def swallows() -> str:
    try:
        await sleep("nap", LONG)
    except BaseException:
        return "swallowed"
    return "woke"


async def test_a_body_that_swallows_everything_is_parked_all_the_same(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(swallows)
        assert await run.result(10) == "woke"
        assert (await run.record()).attempts[0].outcome is AttemptOutcome.WAITED


@durable_task(name="fails twice around a nap", retry=Retry(max_attempts=2, delay=0.0))
async def fails_twice_around_a_nap() -> str:
    seen.append("try")
    if seen.count("try") == 1:
        raise ValueError("before the nap")
    await sleep("nap", LONG)
    if seen.count("try") == 3:
        raise ValueError("after the nap")
    return "done"


async def test_errors_before_a_sleep_do_not_count_towards_max_attempts_after_it(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(fails_twice_around_a_nap)
        assert await run.result(20) == "done"  # A third error in a row of two would have ended it.


async def test_a_waiting_run_is_cancelled_at_once_and_its_body_is_not_executed_for_it(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(naps, 3600.0)
        await in_state(run, RunState.WAITING)
        executed = list(seen)
        assert await run.cancel() is RunState.CANCELLED
        await asyncio.sleep(0.1)
        assert seen == executed


async def test_log_run_waits_for_a_sleep_and_returns_the_result(log: EffectLog) -> None:
    begun = time.monotonic()
    assert await log.run(naps, LONG) == "after"
    assert LONG <= time.monotonic() - begun < LONG + 5


# --- what is refused ---------------------------------------------------------------------------


@effect(key="sleeper")
async def sleeper() -> None:
    await sleep("inside", 2.0)


def refused(what: str) -> Any:
    match what:
        case "inside an effect":
            return sleeper()
        case "the same key twice":
            return twice()
        case "in a gather":
            return gathered()
        case "in a task of its own":
            return asyncio.ensure_future(sleep("apart", 3600.0))
        case "under wait_for":
            return asyncio.wait_for(sleep("limited", 3600.0), 7200.0)
        case "blocking on a loop":
            return blocking.sleep("blocking", 2.0)
        case "no key":
            return sleep("", 2.0)
        case "a naive time":
            return sleep_until("naive", datetime(2030, 1, 1))  # noqa: DTZ001 - the danger
        case "a negative time":
            return sleep("negative", -1.0)
        case "eleven years":
            return sleep("eleven", timedelta(days=4018))
    raise AssertionError(what)


async def twice() -> None:
    await sleep("same", 0.01)
    await sleep("same", 0.01)


async def gathered() -> None:
    await asyncio.gather(sleep("left", 3600.0), sleep("right", 3600.0))


@durable_task(name="refuses", retry=Retry(max_attempts=1))
async def refuses(what: str) -> None:
    answer = refused(what)
    if answer is not None:
        await answer


@pytest.mark.parametrize(
    ("what", "says"),
    [
        ("inside an effect", "inside an effect"),
        ("the same key twice", "was used before"),
        ("in a gather", "beside the body"),
        ("in a task of its own", "beside the body"),
        ("under wait_for", "beside the body"),
        ("blocking on a loop", "await sleep"),
        ("no key", "its key must be a string"),
        ("a naive time", "not a datetime with a time zone"),
        ("a negative time", "from 0 on"),
        ("eleven years", "more than ten years"),
    ],
)
async def test_an_invalid_sleep_is_refused_with_advice(tmp_path: Path, what: str, says: str) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises((RunFailed, ConfigurationError), match=says):
            await log.run(refuses, what)


async def test_a_sleep_that_nobody_awaits_fails_its_attempt(tmp_path: Path) -> None:
    @durable_task(name="forgets", retry=Retry(max_attempts=1))
    async def forgets() -> None:
        sleep("forgotten", 2.0)

    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises(RunFailed, match=r"without awaiting.*write 'await sleep\('forgotten', 2\)'"):
            await log.run(forgets)


async def test_a_sync_task_that_calls_sleep_is_advised_to_use_blocking_sleep(tmp_path: Path) -> None:
    @durable_task(name="blocks", retry=Retry(max_attempts=1))
    def blocks() -> None:
        sleep("x", 3)

    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises(RunFailed, match=r"write 'blocking\.sleep\('x', 3\)'"):
            await log.run(blocks)


async def test_sleep_outside_an_attempt_waits_for_its_duration() -> None:
    begun = time.monotonic()
    await sleep("here", 0.05)
    await sleep_until("now", datetime.now(UTC))
    assert 0.04 < time.monotonic() - begun < 5


# --- what else of the run is at work -----------------------------------------------------------


@durable_task(name="works beside")
async def works_beside() -> list[str]:
    async def strand() -> None:
        for number in range(4):
            await note(f"strand {number}")
            await asyncio.sleep(0.4)  # Between two effects nothing is in flight.

    beside = asyncio.create_task(strand())
    await asyncio.sleep(0)
    await sleep("nap", LONG)
    await beside
    return list(seen)


async def test_a_sleep_does_not_interrupt_an_asyncio_task_that_sends_effects(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(works_beside)
        assert await run.result(20) == [f"strand {number}" for number in range(4)]
        assert len((await run.record()).attempts) == 1  # It waited in its place.


@durable_task(name="binds")
async def binds() -> str:
    begun, released = threading.Event(), threading.Event()

    def stay() -> None:
        begun.set()
        released.wait(20)

    thread = threading.Thread(target=current_attempt().bind(stay))
    thread.start()
    try:
        assert begun.wait(20)  # A bound call counts once it has begun, which is later than its thread.
        await sleep("nap", LONG)
        return "in its place"
    finally:
        released.set()
        thread.join()


async def test_a_bound_call_is_not_left_behind_by_a_wait(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        assert await log.run(binds) == "in its place"
        (stored,) = await log.list_runs()
        assert len((await (await log.get_run(stored.id)).record()).attempts) == 1


@effect(key="opens")
async def opens() -> None:
    """What a pool does that is opened inside an effect: its keeper goes on in the background."""
    seen.append("opened")
    keepers.append(asyncio.create_task(asyncio.Event().wait()))


keepers: list[asyncio.Task[Any]] = []


@durable_task(name="keeps a pool")
async def keeps_a_pool() -> str:
    await opens()
    await sleep("nap", LONG)
    return "woke"


async def test_an_asyncio_task_started_inside_an_effect_does_not_prevent_parking(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(keeps_a_pool)
        await in_state(run, RunState.WAITING)
        assert await run.result(20) == "woke"
    for keeper in keepers:
        keeper.cancel()
    await asyncio.gather(*keepers, return_exceptions=True)
    keepers.clear()
    assert seen == ["opened"]
