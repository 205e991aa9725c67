"""Danger: a run passes an older one of its key, or a line stops although its front has ended."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from support.allowed_warnings import allows
from support.chats import Chats, in_line, refund
from support.dict_store import DictStore
from support.moved_time import HOUR, MINUTE
from support.on_each_store import reached
from support.polling import eventually

from effectlog import (
    Applied,
    ConfigurationError,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    StoreError,
    current_log,
    durable_task,
    effect,
    join,
    sleep,
)
from effectlog._core.execution import outcome
from effectlog._core.runs import request_deadline
from effectlog.web import RunUnderWay

on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)
ORDERED = {"concurrency_key": "{chat}", "ordered": True}


async def release(log, clock, run, cause):
    match cause:
        case "signal":
            await run.send("go", None, by="Ada")
        case "approval":
            await log.approve(run.id, "refund", by="Ada")
        case "doubt":
            await log.resolve(run.id, "wire", Applied(None), by="Ada")
        case _:
            clock.advance(2 * HOUR)


@pytest.mark.parametrize("cause", ["retry", "sleep", "signal", "approval", "doubt"])
async def test_an_unfinished_run_keeps_the_turn_of_its_own_key(log, clock, cause):
    chats = Chats(timeout=60)
    first, second, third = await chats.line(log, cause, "2", "3")
    (other,) = await chats.line(log, "other", chat="bob")
    async with log.worker(concurrency=1):
        for run in (second, third):
            assert (await in_line(run)).waiting.run_ids == (first.id,)
        assert (await other.result(), set(chats.begun)) == ("other", {cause, "other"})
        await release(log, clock, first, cause)
        await third.result()
    assert chats.answered == ["other", cause, "2", "3"]
    assert [one.outcome for one in (await third.record()).attempts] == ["waited", "succeeded"]


async def test_a_free_line_takes_one_attempt_for_each_run(log):
    chats = Chats()
    runs = await log.enqueue_many(chats.turn, [("ann", str(number)) for number in range(20)])
    async with log.worker():
        await join(runs)
    assert chats.begun == [str(number) for number in range(20)]
    assert {len(run.attempts) for run in await log.list_runs()} == {1}


async def test_waiting_uses_up_no_try(log, clock):
    @durable_task(name="turn", retry=Retry(max_attempts=1), **ORDERED)
    async def turn(chat: str) -> None:
        await sleep("sleep", HOUR)

    runs = [await log.enqueue(turn, "ann") for _ in range(3)]
    async with log.worker():
        await clock.work(log)
        assert await join(runs) == [None] * 3


@pytest.mark.parametrize("end", ["fail", "cancel"])
async def test_a_failed_or_cancelled_run_frees_the_turn_and_its_retry_follows_ended_runs(log, clock, end):
    chats = Chats()
    first, second, third, fourth = await chats.line(log, "fail", "2", "sleep", "4")
    if end == "cancel":
        await first.cancel()
    async with log.worker():
        await in_line(fourth)
        chats.mended = True
        await first.retry()
        await clock.work(log)
        await join([first, second, third, fourth])
    assert chats.answered == ["2", "fail", "sleep", "4"]


@pytest.mark.parametrize("then", ["stays", "erased", "purged"])
async def test_a_run_that_leaves_the_middle_of_a_line_lets_nobody_pass(log, clock, then):
    chats = Chats()
    first, second, third = await chats.line(log, "signal", "2", "3")
    async with log.worker():
        await in_line(third)
        await second.cancel()
        await eventually(third.record, lambda found: len(found.attempts) == 2 and found.waiting)
        if then == "erased":
            assert (await log.erase(run_ids=[second.id])).erased == (second.id,)
        elif then == "purged":
            clock.advance(HOUR)
            assert await log.purge(MINUTE) == 1
        assert (await third.record()).waiting.run_ids == (first.id,)
        await release(log, clock, first, "signal")
        await third.result()
    assert chats.answered == ["signal", "3"]


@allows("purge")
async def test_a_run_that_another_still_waits_behind_is_not_erased_until_that_has_looked_again(log):
    chats = Chats()
    first, second = await chats.line(log, "signal", "2")
    async with log.worker():
        await in_line(second)
    await first.cancel()
    assert second.id in (await log.erase(run_ids=[first.id])).skipped[first.id]
    async with log.worker():
        await second.result()
    assert (await log.erase(run_ids=[first.id])).erased == (first.id,)


async def test_a_run_with_a_look_up_to_make_is_not_held_behind_a_retried_one(log, clock):
    async def find() -> Applied:
        return Applied(None)

    @effect(key="put", in_doubt=find)
    async def put() -> None:
        raise TimeoutError

    @durable_task(name="turn", retry=Retry(delay=MINUTE), **ORDERED)
    async def turn(chat: str, first: bool) -> None:
        await (sleep("sleep", HOUR) if first else put())

    first, second = [await log.enqueue(turn, "ann", one) for one in (True, False)]
    await first.cancel()
    async with log.worker():
        await eventually(second.record, lambda found: found.error)
        await first.retry()
        await clock.work(log)
        assert await join([first, second]) == [None, None]


# --- Ways in which runs are made ----------------------------------------------------------------------------


def erring_once(done, **options):
    """Declare a sync task whose first attempt fails, which lets every later run of the key get a claim."""
    tried = []

    @durable_task(name="turn", retry=Retry(delay=MINUTE), ordered=True, **options)
    def turn(tick) -> None:
        tried.append(tick)
        if len(tried) == 1:
            raise ConnectionError
        done.append(tick)

    return turn


async def test_subscribers_get_the_events_of_a_key_in_order(log, clock):
    erring_once(done := [], on="said", concurrency_key="{tick[chat]}")
    async with log.worker():
        for number in range(3):
            await log.emit("said", {"chat": "ann", "number": number})
        await clock.work(log)
    assert [one["number"] for one in done] == [0, 1, 2]


async def test_a_tick_waits_for_the_retry_of_an_earlier_one(log, clock):
    turn = erring_once(done := [], every=timedelta(seconds=20), concurrency_key="report", missed="all")
    async with log.worker():
        await eventually(log.list_schedules)
        while len(await log.list_runs(task=turn, state="waiting")) < 1:
            before = len(await log.list_runs())
            clock.advance(20)
            await eventually(log.list_runs, lambda runs, before=before: len(runs) > before)
            await clock.work(log, 0)
        await log.pause(turn)
        await clock.work(log)
    assert (len(done) > 1, done) == (True, sorted(done))


async def test_runs_from_a_transaction_keep_their_order_and_stop_nobody_before_its_commit(log, clock, store):
    turn = erring_once(done := [], concurrency_key="all")
    if "://" in store:
        import psycopg

        connection = psycopg.connect(store)
    else:
        connection = sqlite3.connect(store, check_same_thread=False)
    with closing(connection):
        connection.execute("SELECT 1" if "://" in store else "BEGIN")
        for number in range(3):
            await asyncio.to_thread(log.sync.within(connection).enqueue, turn, number)
        if "://" in store:  # SQLite has one writer at a time.
            await log.enqueue(turn, "later")
            async with log.worker():
                await clock.work(log)
            assert done.pop() == "later"
        connection.commit()
    async with log.worker():
        await clock.work(log)
    assert done == [0, 1, 2]


async def test_the_runs_under_an_alias_are_in_the_same_line(log, clock):
    (first,) = await (chats := Chats()).line(log, "sleep")
    chats.deploy(name="new", aliases="turn")
    second, third = await chats.line(log, "2", "3")
    async with log.worker():
        await in_line(third)
        assert (await in_line(second)).waiting.run_ids == (first.id,)
        await clock.work(log)
        await third.result()
    assert chats.answered == ["sleep", "2", "3"]


async def test_another_task_with_the_same_key_has_a_line_of_its_own(log):
    @durable_task(name="other", **ORDERED)
    async def other(chat: str) -> None: ...

    await Chats().line(log, "signal")
    async with log.worker():
        await (await log.enqueue(other, "ann")).result(30)


@pytest.mark.parametrize("before", [False, True], ids=["added", "removed"])
async def test_a_deploy_that_changes_the_option_leaves_no_run_behind(log, clock, before):
    runs = await (chats := Chats(ordered=before)).line(log, "signal", "sleep", "3")
    async with log.worker():
        await clock.work(log, 0)
    chats.deploy(ordered=not before)
    runs += await chats.line(log, "4")
    async with log.worker():
        await clock.work(log)
        await release(log, clock, runs[0], "signal")
        await clock.work(log)
        await join(runs)
    assert chats.answered == (["4", "signal", "sleep", "3"] if before else ["3", "signal", "sleep", "4"])


# --- Calls --------------------------------------------------------------------------------------------------


async def test_a_plain_call_executes_the_older_runs_first(log):
    chats = Chats(key="{text}")
    await chats.line(log, "1", "fail", "3")
    assert await chats.turn("ann", "4") == "4"
    assert chats.begun == ["1", "fail", "3", "4"]


@allows("waits-elsewhere")  # The test's clock runs by itself too.
@on_sqlite
async def test_a_request_past_its_time_leaves_the_rest_of_the_line_to_its_repeats(log, monkeypatch):
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 0.0)
    chats, key = Chats(), f"{request_deadline.REQUEST_MARK}1"
    await chats.line(log, "a", "b")
    for answered in ([], ["a"]):
        with pytest.raises(RunUnderWay):
            await chats.turn.once(key, "ann", "c")
        assert chats.answered == answered
    assert (await chats.turn.once(key, "ann", "c"), chats.answered) == ("c", [*"abc"])


async def test_sync_calls_from_several_threads_all_end_in_the_order_of_their_runs(log):
    done = []

    @durable_task(name="turn", key="{number}", retry=Retry(delay=0), **ORDERED)
    def turn(chat: str, number: int) -> int:
        done.append(number)
        if done.count(number) == 1 and number % 3 == 0:
            raise ConnectionError
        return number

    assert await asyncio.gather(*(asyncio.to_thread(turn, "ann", one) for one in range(6))) == [*range(6)]
    made = [run.args["number"] for run in reversed(await log.list_runs())]
    assert done == [one for one in made for _ in range(1 + (one % 3 == 0))]


@pytest.mark.parametrize("inner", [False, True], ids=["held front", "held inner run"])
async def test_a_plain_call_raises_for_a_held_run_and_goes_on_after_the_decision(log, inner):
    done = []

    @durable_task(name="pay", key="pay")
    async def pay() -> None:
        await refund()

    @durable_task(name="turn", key="{number}", **ORDERED)
    async def turn(chat: str, number: int) -> None:
        if number == 1:
            await (pay() if inner else refund())
        done.append(number)

    for number in (1, 2):
        with pytest.raises(RunHeld) as raised:
            await turn("ann", number)
    await log.approve(raised.value.run_id, "refund", by="Ada")
    await turn("ann", 2)
    assert done == [1, 2]


@pytest.mark.parametrize("by_worker", [True, False], ids=["worker", "plain call"])
async def test_once_inside_another_task_takes_its_place_in_the_line(log, by_worker):
    chats = Chats()

    @durable_task(name="outer", key="outer")
    async def outer() -> str:
        return await chats.turn.once("inner", "ann", "2")

    (first,) = await chats.line(log, "approval")
    if by_worker:
        async with log.worker():
            run = await log.enqueue(outer)
            await reached(run, "waiting")
            await reached(first, "held")
            await log.approve(first.id, "refund", by="Ada")
            await run.result()
    else:
        with pytest.raises(RunHeld):
            await outer()
        await log.approve(first.id, "refund", by="Ada")
        await outer()
    assert chats.answered == ["approval", "2"]


# --- A run that the front awaits ----------------------------------------------------------------------------


def awaiting(done):
    """Declare an ordered task that first awaits the run with a key, if ``how`` says so."""

    @durable_task(name="between", key="between {other}")
    async def between(other: str) -> None:
        await (await current_log().find_run(turn, other)).result()

    @durable_task(name="turn", key="{name}", retry=Retry(max_attempts=1), **ORDERED)
    async def turn(chat: str, name: str, how: str = "", other: str = "") -> None:
        if how == "calls":
            await turn(chat, other)
        elif how:
            await sleep("until the others are in line", MINUTE)
            await (between(other) if how == "through" else between.__wrapped__(other))
        done.append(name)

    return turn


@pytest.mark.parametrize("how", ["calls", "awaits", "through"])
async def test_a_run_that_the_front_awaits_goes_ahead_of_the_others(log, clock, how):
    turn = awaiting(done := [])
    runs = [await log.enqueue(turn, "ann", "1", how, "3"), await log.enqueue(turn, "ann", "2")]
    if how != "calls":
        runs.append(await log.enqueue(turn, "ann", "3"))
    async with log.worker():
        if how != "calls":
            await in_line(runs[-1])
            clock.advance(MINUTE)
        await join(runs)
    assert done == ["3", "1", "2"]


async def test_two_fronts_that_await_each_others_lines_both_end(log, clock):
    turn = awaiting(done := [])
    calls = ("ann", "a1", "awaits", "b2"), ("bob", "b1", "through", "a2"), ("ann", "a2"), ("bob", "b2")
    runs = await log.enqueue_many(turn, calls)
    async with log.worker():
        await asyncio.gather(*map(in_line, runs[2:]))
        clock.advance(MINUTE)
        await join(runs)
    assert done in (["b2", "a1", "a2", "b1"], ["a2", "b1", "b2", "a1"], ["b2", "a2", "a1", "b1"])


async def test_a_plain_call_that_calls_its_own_key_needs_no_worker(log):
    await awaiting(done := [])("ann", "1", "calls", "2")
    assert done == ["2", "1"]


# --- Refusals -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"concurrency_key": None}, "needs concurrency_key=, which says"),
        ({"concurrency_key": None, "fair_key": "{chat}"}, "needs concurrency_key="),
        ({"concurrency_per_key": 2}, "excludes concurrency_per_key=, because .*; remove one"),
        ({"retry": "caller"}, "excludes retry='caller', because .* retry='patient'"),
        ({"key": "{chat}", "ignore": "session"}, "excludes ignore=, because .* call another task"),
        ({"on_failure": "undo"}, "excludes on_failure='undo', because .* call it from this one"),
        ({"ordered": "no"}, "must be True or False"),
    ],
)
def test_an_option_that_would_break_the_order_is_refused(options, said):
    with pytest.raises(ConfigurationError, match=said):
        durable_task(name="turn", **ORDERED | options)(lambda chat, session: None)


@on_sqlite
@pytest.mark.parametrize("when", [{"delay": 60}, {"at": datetime(2046, 1, 1, tzinfo=UTC)}], ids=str)
async def test_a_delayed_run_is_refused_and_the_advised_task_stops_no_line(log, clock, when):
    chats = Chats()

    @durable_task(name="remind")
    async def remind() -> None:
        await current_log().enqueue(chats.turn.with_options(idempotency_key="reminder"), "ann", "reminder")

    with pytest.raises(ConfigurationError, match=r"No run was made\. Delay another task"):
        await log.enqueue(chats.turn.with_options(**when), "ann", "reminder")
    assert await log.list_runs() == []
    await log.enqueue(remind.with_options(delay=HOUR))
    await chats.line(log, "hello")
    async with log.worker():
        await clock.work(log)
    assert chats.answered == ["hello", "reminder"]


@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("fails", [LookupError, TimeoutError], ids=["refused", "held"])
async def test_the_advised_inner_task_is_undone_before_the_next_run_begins(log, clock, fails):
    done = []

    @effect(key="release", not_applied=ConnectionError)
    async def release_seat(result: None, number: int) -> None:
        if "down" not in done:
            done.append("down")
            raise ConnectionError
        done.append(f"release {number}")

    @effect(key="book", undo=release_seat)
    async def book(number: int) -> None:
        done.append(f"book {number}")

    @effect(key="pay", in_doubt="hold", final=LookupError)
    async def pay(number: int) -> None:
        if number == 1:
            raise LookupError if "decided" in done else fails

    @durable_task(name="steps", key="{number}", on_failure="undo", retry=Retry(delay=MINUTE))
    async def steps(number: int) -> None:
        await book(number)
        await pay(number)

    @durable_task(name="turn", **ORDERED)
    async def turn(chat: str, number: int) -> None:
        await steps(number)

    first, second = [await log.enqueue(turn, "ann", number) for number in (1, 2)]
    async with log.worker():
        for doubt in await eventually(log.list_doubts) if fails is TimeoutError else ():
            await in_line(second)
            done.append("decided")
            await log.resolve(doubt.run_id, "pay", NotApplied(), by="Ada")
        await clock.work(log)
        await second.result()
    with pytest.raises(RunFailed):
        await first.result()
    assert [one for one in done if " " in one] == ["book 1", "release 1", "book 2"]


async def test_a_store_that_knows_no_lines_refuses_the_task():
    chats = Chats()
    async with EffectLog(DictStore([]), check_store=False) as log:
        with pytest.raises(ConfigurationError, match="Use SQLite or PostgreSQL"):
            await chats.line(log, "1")
        with pytest.raises(ConfigurationError, match="ordered=True of task turn"):
            async with log.worker(tasks=[chats.turn]):
                pass
        assert await log.list_runs() == []


@on_sqlite
@allows("waits-elsewhere")
async def test_only_an_ordered_task_reads_its_line_and_waits_if_that_fails(log, monkeypatch):
    store, reads = log.run_service.engine.store, []
    read = store.ahead_in_line

    async def fails_once(*args):
        reads.append(args)
        if len(reads) == 1:
            raise StoreError("the disk is away", transient=True)
        return await read(*args)

    monkeypatch.setattr(store, "ahead_in_line", fails_once)
    monkeypatch.setattr(outcome, "GIVE_BACK_DELAY", 0.01)
    await log.run((chats := Chats(ordered=False)).turn, "ann", "1")
    assert reads == []
    chats.deploy()
    await log.run(chats.turn, "ann", "2")
    record = await log.get_run((await log.list_runs())[0].id)
    assert [one.outcome for one in (await record.record()).attempts] == ["released", "succeeded"]
    assert chats.begun == ["1", "2"]
