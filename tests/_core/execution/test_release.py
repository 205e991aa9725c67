"""Danger: a worker's time is over while a request is under way, and whatever else happens just then leaves
its effect in doubt, its outcome unrecorded, or the worker waiting for ever."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import threading
import time
import warnings
from collections.abc import Awaitable, Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from support import platforms
from support.allowed_warnings import allows
from support.executing import outcomes, states
from support.failing_store import FailingStore
from support.polling import eventually

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    EffectLogWarning,
    Retry,
    Run,
    RunHeld,
    RunState,
    Worker,
    current_attempt,
    current_log,
    current_transaction,
    durable_task,
    effect,
    sleep,
)
from effectlog._core.attempt import concurrent_work
from effectlog._core.execution import drain, running_attempts
from effectlog.destinations import Verdict
from effectlog.errors import StoreClosed, StoreError
from effectlog.store import commands as c

pytestmark = allows("no-key")

SOON = 10.0
"""Seconds, on a busy machine: what is not ended takes 60, and a lease 30."""
LIMIT = 1.5
"""Seconds of a timeout or a lease that must not end before the drain has begun, on a busy machine too."""

calls: list[str] = []
sent = threading.Event()
time_is_up = threading.Event()
"""A worker has said that no effect begins any more."""
answered = threading.Event()


class _Hears(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if "time to drain is over" in record.getMessage():
            time_is_up.set()


@pytest.fixture(autouse=True)
def _fresh() -> Iterator[None]:
    calls.clear()
    for event in (sent, time_is_up, answered, leaves):
        event.clear()
    hears, logger = _Hears(), logging.getLogger("effectlog")
    logger.addHandler(hears)
    yield
    logger.removeHandler(hears)
    answered.set()  # No thread of a failed test waits on.


async def passed(event: threading.Event) -> None:
    while not event.is_set():
        await asyncio.sleep(0.002)


@effect(key="pay:{what}")
async def pay(what: str) -> str:
    """Answered once the time is up."""
    calls.append(what)
    return await passed_and(what)


@effect(key="pay:{what}")
def pay_blocking(what: str) -> str:
    calls.append(what)
    sent.set()
    time_is_up.wait(60)
    return what


async def passed_and(what: str) -> str:
    sent.set()
    await passed(time_is_up)
    return what


@effect(key="hangs")
async def hangs() -> None:
    calls.append("hangs")
    sent.set()
    await passed(answered)


@durable_task(name="released.pays")
async def pays() -> str:
    paid = await pay("a")
    if current_attempt().number == 1:
        await asyncio.sleep(60)
    return paid


@durable_task(name="released.pays on a thread")
def pays_on_a_thread() -> str:
    return pay_blocking("a") + pay_blocking("b")


async def left(log: EffectLog, worker: Worker, how: str) -> None:
    if how == "drain":
        assert not await worker.drain(0.01)
    elif how == "with":
        await worker.__aexit__(None, None, None)
    else:
        await log.close()


@pytest.mark.parametrize("task", [pays, pays_on_a_thread], ids=["async", "sync"])
@pytest.mark.parametrize("how", ["drain", "with", "close"])
async def test_its_outcome_is_recorded_and_the_next_worker_goes_on(
    tmp_path: Path, how: str, task: Any
) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        worker = await log.worker(drain=0.01).__aenter__()
        run = await log.enqueue(task)
        await passed(sent)
        await left(log, worker, how)
    async with EffectLog(tmp_path / "runs.db") as log, log.worker():
        again = await log.get_run(run.id)
        assert await again.result(SOON) == ("a" if task is pays else "ab")
        record = await again.record()
    assert outcomes(record) == ["released", "succeeded"]
    assert calls == (["a"] if task is pays else ["a", "b"])


async def test_closing_a_log_releases_what_it_runs_itself(tmp_path: Path) -> None:
    log = await EffectLog(tmp_path / "runs.db").open()
    running = asyncio.create_task(log.run(pays))
    await passed(sent)
    await log.close()
    with pytest.raises(StoreClosed):
        await running
    async with EffectLog(tmp_path / "runs.db") as log:
        (record,) = await log.list_runs()
    assert states(record) == {"pay:a": "completed"}
    assert outcomes(record) == ["released"]


async def in_a_scope(call: Callable[[], Awaitable[Any]], scope: anyio.CancelScope) -> None:
    with scope:
        await call()


@pytest.mark.parametrize("how", ["asyncio", "anyio"])
async def test_who_awaits_a_run_goes_away_and_its_request_is_not_sent_again(log: EffectLog, how: str) -> None:
    """A web server cancels a handler whose client has gone; a scope of anyio does so at every turn."""
    scope = anyio.CancelScope()
    task = waits_for_one_that_hangs.with_options(idempotency_key="the order")
    calling = asyncio.create_task(in_a_scope(lambda: log.run(task), scope))
    await passed(sent)
    (scope if how == "anyio" else calling).cancel()
    async with asyncio.timeout(SOON):  # It isn't kept either, however long the request takes.
        await asyncio.wait({calling})
    answered.set()
    await log.run(task)
    assert calls == ["hangs"]


async def test_a_log_closes_although_the_loop_of_a_worker_ends(tmp_path: Path) -> None:
    log = await EffectLog(tmp_path / "runs.db").open()
    worker = log.worker()

    async def work_elsewhere() -> None:
        await worker.__aenter__()
        await passed(time_is_up)

    await log.enqueue(waits_for_one_that_hangs)
    elsewhere = asyncio.create_task(asyncio.to_thread(asyncio.run, work_elsewhere()))
    await passed(sent)
    async with asyncio.timeout(SOON):
        await log.close()
    await elsewhere


def test_leaving_a_worker_without_a_loop_waits_as_well(tmp_path: Path) -> None:
    with EffectLog(tmp_path / "runs.db") as log:
        with log.sync.worker(drain=0.01):
            run = log.sync.enqueue(pays)
            sent.wait(SOON)
        assert states(run.record()) == {"pay:a": "completed"}
        assert outcomes(run.record()) == ["released"]


async def released(
    log: EffectLog, task: Any, during: Callable[[Run[Any]], Awaitable[Any]] | None = None, *args: Any
) -> Any:
    """The record of a run whose worker's time is up during a request, and what happens in that time."""
    async with log.worker(drain=0.01):
        run = await log.enqueue(task, *args)
        await passed(sent)
        meanwhile = asyncio.ensure_future(_meanwhile(run, during))
    await meanwhile
    return await run.record()


async def _meanwhile(run: Run[Any], during: Callable[[Run[Any]], Awaitable[Any]] | None) -> None:
    await passed(time_is_up)
    if during is not None:
        await during(run)


@durable_task(name="released.only pays")
async def only_pays() -> str:
    return await pay("a")


async def test_a_body_that_ends_with_its_request_has_succeeded(log: EffectLog) -> None:
    record = await released(log, only_pays)
    assert (record.result, outcomes(record)) == ("a", ["succeeded"])


@effect(key="one of three:{what}")
async def pay_one_of_three(what: str) -> None:
    calls.append(what)
    if len(calls) == 3:
        sent.set()
    await passed(time_is_up)


@durable_task(name="released.pays three")
async def pays_three() -> None:
    beside = asyncio.create_task(pay_one_of_three("beside"))
    await asyncio.gather(pay_one_of_three("a"), pay_one_of_three("b"), asyncio.sleep(60))
    await beside


async def test_requests_of_all_tasks_of_a_body_are_awaited(log: EffectLog) -> None:
    record = await released(log, pays_three)
    assert list(states(record).values()) == ["completed"] * 3
    assert outcomes(record) == ["released"]


@effect(key="pay")
async def pay_beside_a_wait() -> None:
    run = await current_log().get_run(current_attempt().run_id)
    while not (await run.record()).marks:
        await asyncio.sleep(0.002)
    await passed_and("a")


@durable_task(name="released.pays and waits")
async def pays_and_waits() -> None:
    paying = asyncio.create_task(pay_beside_a_wait())
    await asyncio.sleep(0)
    await sleep("pause", 60)  # In its place, because a request is under way.
    await paying


async def test_a_wait_beside_a_request_goes_on_where_it_was(log: EffectLog) -> None:
    record = await released(log, pays_and_waits)
    assert states(record) == {"pay": "completed"}
    async with log.worker():
        run = await log.get_run(record.id)
        waits = await eventually(run.record, lambda waits: waits.state is RunState.WAITING, interval=0.002)
    assert outcomes(waits) == ["released", "waited"]
    assert waits.marks == record.marks
    assert waits.effects[0].requests == 1


@effect(key="refused", retry=Retry(delay=60, jitter=0), not_applied=(ConnectionError,))
async def refused() -> None:
    sent.set()
    raise ConnectionError


@durable_task(name="released.pauses")
async def pauses() -> None:
    await refused()


async def test_the_pause_before_a_next_try_ends_at_once(log: EffectLog) -> None:
    began = time.monotonic()
    assert outcomes(await released(log, pauses)) == ["released"]
    assert time.monotonic() - began < SOON


async def ask(what: str) -> Applied:
    return Applied(await passed_and(what))


@effect(key="lost:{what}", in_doubt=ask, lookup_budget=60, retry=Retry(delay=0))
async def loses_its_answer(what: str) -> str:
    calls.append(what)
    raise ConnectionResetError


@durable_task(name="released.looks up")
async def looks_up() -> str:
    await loses_its_answer("a")
    await asyncio.sleep(60)
    return "never"


async def test_the_answer_of_a_look_up_is_recorded(log: EffectLog) -> None:
    record = await released(log, looks_up)
    assert states(record) == {"lost:a": "completed"}
    assert outcomes(record) == ["released"]
    assert calls == ["a"]


@effect(key="row", transactional=True)
def writes() -> None:
    current_transaction().execute("CREATE TABLE orders AS SELECT 1 AS id")
    sent.set()
    time_is_up.wait(60)


@durable_task(name="released.writes")
def writes_a_row() -> None:
    writes()
    pay_blocking("never")


async def test_a_transaction_is_committed_with_its_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running_attempts, "_MARK_WITHIN", 0.05)  # It has the file's write lock.
    async with EffectLog(tmp_path / "runs.db") as log:
        record = await released(log, writes_a_row)
        assert states(record) == {"row": "completed"}
        assert outcomes(record) == ["released"]


# --- what leaves a body beside a request -------------------------------------------------------

leaves = threading.Event()
"""Another part of the body is about to be refused."""


@effect(key="beside")
async def pay_beside() -> None:
    sent.set()
    await passed(leaves)
    await asyncio.sleep(0.05)  # What cancels this does so at once.


@durable_task(name="released.receipt")
async def receipt() -> None: ...


async def enqueues() -> None:
    await current_log().enqueue(receipt.with_options(idempotency_key="receipt"))


@effect(key="asks", approval="Pay?")
async def pay_if_approved() -> None: ...


LEAVE = {
    "effect": lambda: pay("never"),
    "pause": refused,
    "wait": lambda: sleep("pause", 30),
    "run": enqueues,
}


@durable_task(name="released.task group")
async def in_a_task_group(how: str) -> None:
    async def part() -> None:
        await passed(time_is_up)
        leaves.set()
        await LEAVE[how]()

    async with asyncio.TaskGroup() as group:
        group.create_task(pay_beside())
        group.create_task(part())


@pytest.mark.parametrize("how", LEAVE)
async def test_a_part_of_the_body_that_is_refused_cancels_no_request(log: EffectLog, how: str) -> None:
    record = await released(log, in_a_task_group, None, how)
    assert states(record)["beside"] == "completed"
    assert outcomes(record) == ["released"]
    assert calls == []


def beside_one_that_needs_its_lock(first: Callable[[], Awaitable[Any]]) -> Any:
    """A task that calls the first effect under a lock, which a request beside it waits for."""
    lock, needed = asyncio.Lock(), asyncio.Event()

    @effect(key="needs the lock")
    async def pays_in_turn() -> None:
        needed.set()
        async with lock:
            pass

    async def calls_under_the_lock() -> None:
        async with lock:
            await needed.wait()
            await first()

    @durable_task(name="released.lock")
    async def both() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(calls_under_the_lock())
            group.create_task(pays_in_turn())

    return both


async def test_a_question_lets_go_of_the_lock_that_a_request_needs(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrent_work, "LONGEST_REQUEST", 0.1)
    both = beside_one_that_needs_its_lock(pay_if_approved)
    async with log.worker(tasks=[both]):
        with pytest.raises(RunHeld):
            await (await log.enqueue(both)).result(timeout=SOON)


class BusyError(Exception):
    retry_after = 3600


BANK = Destination(
    "bank",
    retention=timedelta(days=1),
    classify=lambda error: Verdict.IN_FLIGHT if isinstance(error, BusyError) else Verdict.UNKNOWN,
)


@effect(key="busy", destination=BANK)
async def is_in_flight_already() -> None:
    raise BusyError


async def test_a_release_until_later_lets_go_of_the_lock_that_a_request_needs(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrent_work, "LONGEST_REQUEST", 0.1)
    # After a stall of the process, the request would look stuck so early that the run is parked instead.
    monkeypatch.setattr("effectlog._core.effects.settle_doubt.PARK_AFTER", 2 * BusyError.retry_after)
    both = beside_one_that_needs_its_lock(is_in_flight_already)
    async with log.worker(tasks=[both]):
        run = await log.enqueue(both)
        await eventually(run.record, lambda record: any(outcomes(record)), timeout=SOON)
    assert outcomes(await run.record()) == ["released"]


@durable_task(name="released.impatient")
async def asks_with_a_time_limit() -> str:
    beside = asyncio.create_task(pay("a"))
    await passed(sent)
    try:
        await asyncio.wait_for(pay_if_approved(), 0.2)
    except TimeoutError:
        calls.append("took another way")
    finally:
        await beside
    return "paid"


async def test_a_time_limit_around_a_question_takes_no_other_way(log: EffectLog) -> None:
    async with log.worker(tasks=[asks_with_a_time_limit]):
        run = await log.enqueue(asks_with_a_time_limit)
        await eventually(log.list_questions, timeout=SOON)
        await asyncio.sleep(0.4)  # The time limit passes while the payment is under way.
        time_is_up.set()
        with pytest.raises(RunHeld):
            await run.result(timeout=SOON)
    assert calls == ["a"]


@effect(key="pay and tell")
async def pay_and_enqueue() -> None:
    await passed_and("a")
    await enqueues()


@durable_task(name="released.pays and tells")
async def pays_and_tells() -> None:
    await pay_and_enqueue()


async def test_a_request_may_make_its_runs(log: EffectLog) -> None:
    assert states(await released(log, pays_and_tells)) == {"pay and tell": "completed"}


@effect(key="again", retry=Retry(delay=0), not_applied=(ConnectionError,))
async def fails_once() -> None:
    await passed_and("a")
    raise ConnectionError


@durable_task(name="released.gives up")
async def gives_up() -> str:
    try:
        await fails_once()
    except ConnectionError:
        return "all tries have failed"
    return "paid"


async def test_an_effect_with_tries_left_has_not_failed(log: EffectLog) -> None:
    assert outcomes(await released(log, gives_up)) == ["released"]


@durable_task(name="released.goes on")
async def goes_on_after_its_question() -> None:
    with contextlib.suppress(BaseException):
        await pay_if_approved()
    sent.set()
    await asyncio.sleep(60)


async def test_a_body_that_went_on_after_its_question_is_interrupted(log: EffectLog) -> None:
    assert outcomes(await released(log, goes_on_after_its_question)) == ["held"]


# --- what interrupts a request all the same ----------------------------------------------------


@durable_task(name="released.hangs")
async def waits_for_one_that_hangs() -> None:
    await hangs()


async def test_a_cancel_interrupts_it(log: EffectLog) -> None:
    record = await released(log, waits_for_one_that_hangs, lambda run: run.cancel())
    assert (record.state, outcomes(record)) == (RunState.CANCELLED, ["cancelled"])
    assert record.effects[0].in_doubt


@durable_task(name="released.times out", timeout=LIMIT, retry=Retry(max_attempts=1))
async def times_out() -> None:
    await hangs()


async def test_the_timeout_of_its_task_interrupts_it(log: EffectLog) -> None:
    record = await released(log, times_out)
    assert (record.state, outcomes(record)) == (RunState.FAILED, ["timed_out"])


async def test_an_attempt_that_lost_its_run_still_sends_in_evidence(log: EffectLog) -> None:
    async def taken(run: Run[Any]) -> None:
        await run.cancel(force=True)
        answered.set()

    record = await released(log, waits_for_one_that_hangs, taken)
    assert record.state is RunState.CANCELLED
    assert states(record) == {"hangs": "completed"}


@effect(key="limited", timeout=LIMIT)
async def limited() -> None:
    sent.set()
    await asyncio.sleep(60)


@effect(key="limited", timeout=LIMIT)
def limited_blocking() -> None:
    sent.set()
    answered.wait(60)


@durable_task(name="released.limited")
async def waits_for_a_limited_one() -> None:
    await limited()


@durable_task(name="released.limited on a thread")
def waits_for_a_limited_thread() -> None:
    limited_blocking()


@pytest.mark.parametrize("task", [waits_for_a_limited_one, waits_for_a_limited_thread], ids=["async", "sync"])
async def test_it_is_awaited_to_the_end_of_its_timeout(log: EffectLog, task: Any) -> None:
    began = time.monotonic()
    record = await released(log, task)
    assert LIMIT <= time.monotonic() - began < SOON
    if task is waits_for_a_limited_one:
        assert outcomes(record) == ["released"]
        assert record.effects[0].in_doubt
    else:
        assert record.state is RunState.RUNNING, "handed on while its thread is alive"


async def test_without_a_timeout_it_is_awaited_for_one_lease(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db", lease=LIMIT) as log:
        began = time.monotonic()
        record = await released(log, waits_for_one_that_hangs)
        assert LIMIT <= time.monotonic() - began < SOON
    assert outcomes(record) == ["released"]
    assert record.effects[0].in_doubt


async def test_an_exception_releases_at_once(log: EffectLog) -> None:
    with pytest.raises(RuntimeError, match="leave"):
        async with log.worker():
            run = await log.enqueue(waits_for_one_that_hangs)
            await passed(sent)
            raise RuntimeError("leave")
    assert outcomes(await run.record()) == ["released"]


# --- what a worker says, and what it can't do --------------------------------------------------


async def test_the_log_names_what_is_awaited(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def read(_: Run[Any]) -> None:
        await eventually(lambda: caplog.text.count("still awaits requests") >= 2, interval=0.002)
        answered.set()

    monkeypatch.setattr(drain, "LOG_INTERVAL", 0.05)
    record = await released(log, waits_for_one_that_hangs, read)
    assert record.state is RunState.SUCCEEDED
    assert f"task released.hangs (run {record.id}, effect 'hangs')" in caplog.text


async def test_the_log_names_what_a_worker_without_a_limit_finishes(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def read() -> None:
        await eventually(lambda: "for as long as they take" in caplog.text, interval=0.002)
        answered.set()

    caplog.set_level(logging.INFO, "effectlog")
    monkeypatch.setattr(drain, "MARK_AFTER", 0.01)
    async with asyncio.timeout(20), asyncio.TaskGroup() as beside, log.worker():
        run = await log.enqueue(waits_for_one_that_hangs)
        await passed(sent)
        beside.create_task(read())
    assert f"task released.hangs (run {run.id}, effect 'hangs')" in caplog.text
    assert (await run.record()).state is RunState.SUCCEEDED


async def test_a_store_that_is_away_gets_the_outcome_when_it_is_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running_attempts, "_MARK_WITHIN", 0.05)
    store = FailingStore(str(tmp_path / "runs.db"))
    away = StoreError("away", transient=True)

    async def comes_back(_: Run[Any]) -> None:
        answered.set()
        refused = store.refused
        await eventually(lambda: store.refused >= refused + 2, interval=0.002)
        store.fail = lambda _: None

    async with EffectLog(store) as log:
        store.fail = lambda _: away if sent.is_set() else None
        record = await released(log, waits_for_one_that_hangs, comes_back)
    assert states(record) == {"hangs": "completed"}


async def test_what_was_claimed_when_the_signal_came_begins_no_effect_after_the_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def keep_a_claim(commands: Any) -> None:
        if sent.is_set() and any(isinstance(command, c.Claim) for command in commands):
            platforms.send(os.getpid(), signal.SIGTERM)
            time_is_up.wait(60)

    monkeypatch.setattr(running_attempts, "_MARK_WITHIN", 0.05)
    store = FailingStore(str(tmp_path / "runs.db"))
    store.fail = keep_a_claim
    async with EffectLog(store) as log:
        serving = asyncio.ensure_future(log.worker().serve(drain=0.05))
        await log.enqueue(waits_for_one_that_hangs)
        await passed(sent)
        run = await log.enqueue(only_pays)
        await passed(time_is_up)
        answered.set()
        await serving
        assert outcomes(await run.record()) == ["released"]
    assert calls == ["hangs"]


async def test_one_overdue_request_does_not_end_the_wait_for_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drain, "STOP_GRACE", 0.0)
    late, busy, looks = threading.Event(), drain._busy, []

    @effect(key="overdue", timeout=0.01)
    def overdue() -> None:
        calls.append("overdue")
        late.wait(60)  # A thread can't be interrupted.

    @effect(key="in time", timeout=60)
    async def in_time() -> str:
        calls.append("in time")
        await passed(answered)
        return "paid"

    @durable_task(name="released.is overdue")
    def first() -> None:
        overdue()

    @durable_task(name="released.is in time")
    async def second() -> str:
        return await in_time()

    def counted(running: Any) -> Any:
        looks.append(time_is_up.is_set())
        if sum(looks) == 5:  # The drain has seen the overdue request several times, and still waits.
            answered.set()
            late.set()
        return busy(running)

    monkeypatch.setattr(drain, "_busy", counted)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", EffectLogWarning)  # About the overrun.
        async with EffectLog(tmp_path / "runs.db") as log, log.worker(tasks=[first, second]) as worker:
            _, run = await log.enqueue(first), await log.enqueue(second)
            await eventually(lambda: len(calls) >= 2, interval=0.005)
            try:
                await worker.drain(0.02)
            finally:
                late.set()
            assert states(await run.record()) == {"in time": "completed"}
