"""Danger: a caller acts on a result that isn't durable yet, or takes a call that has returned for failed."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import threading
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import anyio
import pytest
from support.allowed_warnings import take_unraised
from support.failing_store import FailingStore, holds

from effectlog import (
    EffectLog,
    EffectLogWarning,
    Retry,
    StoreError,
    current_attempt,
    current_transaction,
    durable_task,
    effect,
    fact,
    sleep,
)
from effectlog._core.effects import recorded
from effectlog.store.commands import Command
from effectlog.store.sqlite import file_guard
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing import crash_matrix

ONCE = Retry(max_attempts=1)
sent: list[str] = []
seen: list[object] = []


class Gate:
    """Holds the first commit of a *completed* record or a fact back, until the test opens it."""

    def __init__(self) -> None:
        self.reached, self.opened = threading.Event(), threading.Event()

    def __call__(self, commands: Sequence[Command]) -> None:
        if any(holds(commands, name) for name in ("FinishEffect:completed", "FinishEffect:final", "Mark")):
            self.reached.set()
            assert self.opened.wait(20)

    async def until_reached(self) -> None:
        assert await asyncio.to_thread(self.reached.wait, 20)


gate = Gate()


@pytest.fixture
async def store(tmp_path: Path) -> FailingStore:
    sent.clear()
    seen.clear()
    gate.__init__()
    made = FailingStore(str(tmp_path / "runs.db"))
    made.fail = gate
    return made


@pytest.fixture
async def log(store: FailingStore) -> AsyncIterator[EffectLog]:
    async with EffectLog(store, check_store=False) as opened:
        yield opened
        gate.opened.set()


class DeclinedError(Exception):
    pass


@effect(key="pay:{to}", final=DeclinedError, timeout=5)
async def pay(to: str) -> str:
    sent.append(to)
    if to == "nobody":
        raise DeclinedError
    return to


@effect(key="pay:{to}")
def pay_sync(to: str) -> str:
    sent.append(to)
    return to


@pytest.fixture
def polled(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Set once a call has found three times that its record is still pending."""
    event, is_pending = threading.Event(), recorded.Recorded.is_pending

    def counting(self: recorded.Recorded) -> bool:
        if self.polls >= 3:
            event.set()
        return is_pending(self)

    monkeypatch.setattr(recorded.Recorded, "is_pending", counting)
    return event


# --- the result waits for its record ------------------------------------------------------------------------


@effect(key="hasty", timeout=0.05)
async def hasty() -> str:
    return "bank"


async def declined() -> str:
    with pytest.raises(DeclinedError):
        await pay("nobody")
    return "declined"


async def twice() -> object:
    return await next(asyncio.as_completed([pay("bank"), pay("bank")]))


async def fact_then(call: Callable[[], Awaitable[object]]) -> object:
    value = fact("code", lambda: 7)
    await gate.until_reached()  # So the loop goes on.
    await call()
    return value


CALLS: dict[str, Callable[[], Awaitable[object]]] = {
    "async def": lambda: pay("bank"),
    "def": lambda: asyncio.to_thread(pay_sync, "bank"),
    "a final error": declined,
    "beyond the effect's timeout": hasty,
    "a second call with its key": twice,
    "a fact on a thread": lambda: asyncio.to_thread(fact, "code", lambda: 7),
    "a fact, and then a sleep": lambda: fact_then(lambda: sleep("nap", 0)),
}


@durable_task(retry=ONCE)
async def calls(way: str) -> None:
    await CALLS[way]()
    seen.append(gate.opened.is_set())


@pytest.mark.filterwarnings("ignore:effect key 'pay.bank'.* was used again")
@pytest.mark.parametrize("way", CALLS)
async def test_the_caller_waits_for_the_commit(log: EffectLog, polled: threading.Event, way: str) -> None:
    running = asyncio.ensure_future(log.run(calls, way))
    assert await asyncio.to_thread(polled.wait, 20)
    gate.opened.set()
    await running
    assert seen == [True]


@contextlib.contextmanager
def ending() -> Iterator[None]:
    try:
        yield
    finally:
        gate.reached.set()


@durable_task
def notes_sync() -> None:
    with ending(), contextlib.suppress(Exception):
        seen.append((current_attempt().number, pay_sync("bank")))


@durable_task
async def notes() -> None:
    with ending(), contextlib.suppress(Exception):
        seen.append((current_attempt().number, await pay("bank")))


@pytest.mark.paced
@pytest.mark.parametrize("task", [notes, notes_sync], ids=["async", "sync"])
async def test_without_a_record_the_body_gets_no_result_and_the_store_gets_evidence(
    store: FailingStore, task: Any
) -> None:
    away = threading.Event()

    def fail(commands: Sequence[Command]) -> Exception | None:
        if holds(commands, "FinishEffect") and not store.refused:
            away.set()
        return StoreError("away", transient=True) if away.is_set() else None

    store.fail = fail
    async with EffectLog(store, lease=1.2, heartbeat=0.1, check_store=False) as log, log.worker():
        run = await log.enqueue(task)
        await gate.until_reached()  # The body ends with its lease, while the store is still away.
        away.clear()
        await run.result(20)
    assert (seen, sent) == ([(2, "bank")], ["bank"])


def test_the_crash_matrix_hands_out_no_result_that_a_crash_loses() -> None:
    results: list[int] = []

    @effect(key="draw", name="draws")
    def draw() -> int:
        sent.append("draw")
        return len(sent)

    @durable_task(name="draws once")
    def draws_once() -> None:
        results.append(draw())

    def new_round(_: str) -> None:
        assert len(set(results)) <= 1
        results.clear()

    crash_matrix(draws_once, faults=("crash", "stale owner"), setup=new_round)
    assert len(set(results)) == 1


# --- a caller that is cancelled meanwhile -------------------------------------------------------------------


async def expiring(call: Callable[[], Awaitable[object]]) -> object:
    """A timeout that ends while the record is being committed."""

    async def expire() -> None:
        await gate.until_reached()
        limit.reschedule(0)

    first = current_attempt().number == 1
    try:
        async with asyncio.timeout(None) as limit:
            timer = asyncio.ensure_future(expire()) if first else None
            return await call()
    finally:
        asyncio.get_running_loop().call_soon(gate.opened.set)  # After the handler has begun.
        assert timer is None or timer.done()


async def in_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(pay("bank"))


async def by_anyio() -> None:
    async def expire(scope: anyio.CancelScope) -> None:
        await gate.until_reached()
        scope.deadline = anyio.current_time()

    try:
        with anyio.fail_after(None) as scope:
            timer = asyncio.ensure_future(expire(scope)) if current_attempt().number == 1 else None
            await pay("bank")
    finally:
        gate.opened.set()
        if timer is not None:
            await timer


async def by_hand() -> None:
    call = asyncio.ensure_future(pay("bank"))
    if current_attempt().number > 1:
        await call
        return
    await gate.until_reached()
    call.cancel()
    gate.opened.set()
    raise TimeoutError


LIMITS: dict[str, Callable[[], Awaitable[object]]] = {
    "timeout": lambda: expiring(lambda: pay("bank")),
    "wait_for": lambda: expiring(lambda: asyncio.wait_for(pay("bank"), 60)),
    "gather": lambda: expiring(lambda: asyncio.gather(pay("bank"))),
    "task group": lambda: expiring(in_group),
    "anyio": by_anyio,
    "by hand": by_hand,
    "shield": lambda: expiring(lambda: asyncio.shield(pay("bank"))),
    "a thread": lambda: expiring(lambda: asyncio.to_thread(pay_sync, "bank")),
}


@durable_task(retry=ONCE)
async def falls_back(limit: str) -> None:
    try:
        await LIMITS[limit]()
    except TimeoutError:
        await pay("another provider")


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_timeout_during_the_commit_runs_no_fallback(log: EffectLog, limit: str) -> None:
    await log.run(falls_back, limit)
    (record,) = await log.list_runs()
    assert sent == ["bank"]
    assert [attempt.outcome for attempt in record.attempts] == ["released", "succeeded"]


@durable_task(retry=ONCE)
async def falls_back_in_time() -> None:
    answer = asyncio.Event()

    @effect(key="slow", name="answers after the fallback", in_doubt="resend")
    async def slow() -> None:
        limit.reschedule(0)
        await answer.wait()

    try:
        async with asyncio.timeout(None) as limit:
            await asyncio.shield(first := asyncio.ensure_future(slow()))
    except TimeoutError:
        await pay("another provider")
        answer.set()
        await first
        await pay("receipt")


async def test_a_task_that_has_begun_the_fallback_of_a_harmless_effect_goes_on_with_it(
    log: EffectLog,
) -> None:
    gate.opened.set()
    await log.run(falls_back_in_time)
    (record,) = await log.list_runs()
    assert (sent, len(record.attempts)) == (["another provider", "receipt"], 1)


@durable_task(retry=ONCE)
async def cancels_the_loser() -> None:
    async def loses() -> None:
        seen.append(await pay("bank"))
        await pay("next")

    loser = asyncio.ensure_future(loses())
    await gate.until_reached()
    loser.cancel()
    await asyncio.sleep(0)
    gate.opened.set()
    await asyncio.wait([loser])
    seen.append(loser.cancelled())


async def test_a_race_that_cancels_its_loser_is_not_run_again(log: EffectLog) -> None:
    await log.run(cancels_the_loser)
    (record,) = await log.list_runs()
    assert (seen, sent, len(record.attempts)) == (["bank", True], ["bank"], 1)


@durable_task(retry=ONCE)
async def falls_back_at_once() -> None:
    @effect(key="just in time", name="returns as time ends")
    async def returns() -> None:
        sent.append("bank")
        limit.reschedule(0)  # It fires before the caller is woken.

    try:
        async with asyncio.timeout(None) as limit:
            await asyncio.gather(returns())
    except TimeoutError:
        await pay("another provider")


async def test_a_timeout_just_as_the_function_returns_runs_no_fallback(log: EffectLog) -> None:
    gate.opened.set()
    await log.run(falls_back_at_once)
    assert sent == ["bank"]


async def test_a_timeout_during_a_transactional_commit_runs_no_fallback(
    store: FailingStore, postgres_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from effectlog.store.postgres.store import PostgresStore

    apply_within, limits = PostgresStore.apply_within, []

    async def expires(*args: Any) -> Any:
        outcomes = await apply_within(*args)
        limits[-1].reschedule(0)  # The commit comes next.
        return outcomes

    @effect(key="book", name="books in time", transactional=True)
    async def book() -> None:
        sent.append(await current_transaction().fetchval("SELECT 'bank'"))

    @durable_task(retry=ONCE, name="books or falls back")
    async def books() -> None:
        try:
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                await book()
        except TimeoutError:
            await pay("another provider")

    monkeypatch.setattr(PostgresStore, "apply_within", expires)
    async with EffectLog(postgres_database, check_store=False) as log:
        await log.run(books)
    assert sent == ["bank"]


NEXT: dict[str, Callable[[], Any]] = {
    "async def": lambda: pay("next"),
    "def": lambda: pay_sync("next"),
    "a thread": lambda: asyncio.to_thread(pay_sync, "next"),
    "no effect": lambda: asyncio.sleep(60),
}


@durable_task(retry=ONCE)
async def beside_a_mistake(library: str, then: str) -> str:
    async def pays() -> None:
        seen.append((await pay("bank"), gate.opened.is_set()))
        await NEXT[then]()

    async def fails() -> None:
        await gate.until_reached()
        asyncio.current_task().add_done_callback(  # type: ignore[union-attr]
            lambda task: task.get_loop().call_soon(gate.opened.set)
        )
        raise ValueError

    try:
        if library == "anyio":
            async with anyio.create_task_group() as nursery:
                nursery.start_soon(pays)
                nursery.start_soon(fails)
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(pays())
                group.create_task(fails())
    except* ValueError:
        handled = await pay("refund")
    return handled


@pytest.mark.parametrize("then", NEXT)
@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_siblings_error_reaches_the_body_and_the_cancelled_task_starts_no_effect(
    log: EffectLog, library: str, then: str
) -> None:
    assert await log.run(beside_a_mistake, library, then) == "refund"
    (record,) = await log.list_runs()
    assert (seen, sent, len(record.attempts)) == ([("bank", True)], ["bank", "refund"], 1)


# --- a transaction of this process blocks the record --------------------------------------------------------

connections: list[sqlite3.Connection] = []


def begin(path: str) -> None:
    connections.append(sqlite3.connect(path, isolation_level=None, check_same_thread=False))
    connections[-1].execute("BEGIN IMMEDIATE")


def commit() -> None:
    with contextlib.closing(connections.pop()) as connection:
        connection.execute("COMMIT")


@effect(key="reserve", ignore="path")
def leaves_it_open(path: str) -> int:
    begin(path)
    return 7


@effect(key="reserve", ignore="path")
async def aleaves_it_open(path: str) -> int:
    begin(path)
    return 7


@durable_task(retry=ONCE)
def commits_for_its_effect(path: str) -> int:
    value = leaves_it_open(path) + fact("nothing", int)
    commit()
    return value


@durable_task(retry=ONCE)
async def acommits_for_its_effect(path: str) -> int:
    value = await aleaves_it_open(path)
    commit()
    return value


@durable_task(retry=ONCE)
def draws_in_a_transaction(path: str) -> int:
    begin(path)
    value = fact("code", lambda: 7)
    commit()
    return value


@pytest.mark.parametrize("system", ["this one", "one without OFD locks"])
@pytest.mark.parametrize("task", [commits_for_its_effect, acommits_for_its_effect, draws_in_a_transaction])
async def test_the_callers_own_transaction_gets_the_result_and_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: Any, system: str
) -> None:
    if system != "this one":
        monkeypatch.setattr(file_guard, "HAS_OFD_LOCKS", False)
    path = str(tmp_path / "shop.db")
    async with EffectLog(path, check_store=False) as log:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", EffectLogWarning)
            assert [await log.run(task, path) for _ in range(3)] == [7] * 3
        assert {len(record.attempts) for record in await log.list_runs()} == {1}
    (warning,) = caught
    assert "returned before its record was durable" in str(warning.message)
    assert warning.filename == __file__


@pytest.mark.parametrize("whose", ["its own", "another log's"])
async def test_a_logs_slow_commit_is_no_open_transaction(tmp_path: Path, whose: str) -> None:
    """While COMMIT waits for the disk, the connection has the lock and reports no transaction."""
    path = str(tmp_path / "shop.db")
    store, other = SqliteStore(path), SqliteStore(path)
    async with EffectLog(store, check_store=False), EffectLog(other, check_store=False):
        begin(path)  # Stands for the lock of that connection.
        with (store if whose == "its own" else other)._guard.own_write():
            during = store.open_in_this_process()
        after = store.open_in_this_process()
        commit()
    assert (during, after is not None) == (None, True)


async def test_the_open_transaction_warning_does_not_raise_into_the_body(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = str(tmp_path / "shop.db")
    async with EffectLog(path, check_store=False) as log:
        assert await log.run(commits_for_its_effect, path) == 7
    assert "returned before its record was durable" in caplog.text
    assert take_unraised() == ["not-durable"]


def test_the_crash_matrix_does_not_hang_on_a_transaction_left_open() -> None:
    paths: list[str] = []

    @durable_task(name="commits in the matrix")
    def commits() -> None:
        leaves_it_open(paths[-1])
        commit()

    (result,) = crash_matrix(commits, faults=(), setup=paths.append).results
    assert result.state == "succeeded"
