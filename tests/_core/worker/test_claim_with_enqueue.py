"""An enqueue on the loop of a worker with room shares its transaction with that worker's claim."""

import asyncio
import contextvars
import math
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from support.dict_store import DictStore
from support.failing_store import FailingStore, holds

from effectlog import EffectLog, RunCancelled, StoreError, Worker, durable_task
from effectlog._core.execution.lease_renewal import attempts_at
from effectlog.errors import StoreTrouble
from effectlog.store.commands import CancelRun

SHARED = ["CreateRuns", "Claim"]
request_id = contextvars.ContextVar("request_id", default="unset")
begun: list[int] = []
gates: dict[int, asyncio.Event] = {}


@durable_task
async def short(n: int) -> str:
    begun.append(n)
    if n in gates:
        await gates[n].wait()
    return request_id.get()


@durable_task(concurrency=1)
async def one_at_a_time() -> None:
    pass


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    return {
        "sqlite": lambda: FailingStore(str(tmp_path / "runs.db")),
        "postgres": lambda: request.getfixturevalue("postgres_database"),
        "third party": lambda: DictStore([]),
    }[getattr(request, "param", "sqlite")]()


@pytest.fixture
async def log(store: Any) -> AsyncIterator[EffectLog]:
    begun.clear()
    gates.clear()
    log = EffectLog(store, check_store=False)
    log._engine.store.changed = asyncio.Event().wait  # Only its own commits wake this log.
    async with log:
        yield log


@pytest.fixture(autouse=True)
def _no_periodic_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("effectlog._core.worker.claim_loop.IDLE_INTERVAL", 600.0)


@pytest.fixture
def batches(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The enqueues and claims of each batch that has any."""
    seen: list[list[str]] = []
    take = log._engine._queue.take

    def noting() -> Any:
        batch = take()
        names = [type(command).__name__ for entry in batch for command in entry.commands]
        if names := [name for name in names if name in SHARED]:
            seen.append(names)
        return batch

    monkeypatch.setattr(log._engine._queue, "take", noting)
    return seen


@asynccontextmanager
async def idle(log: EffectLog, *more: Any, concurrency: int = 100) -> AsyncIterator[Worker]:
    async with log.worker(tasks=[short, *more], concurrency=concurrency) as worker:
        await worker._claim_loop.looked.wait()
        yield worker


@pytest.mark.parametrize("store", ["sqlite", "postgres", "third party"], indirect=True)
async def test_one_commit_creates_and_claims(log: EffectLog, batches: list[list[str]]) -> None:
    request_id.set("the worker's")
    async with idle(log):
        request_id.set("the enqueuer's")
        run = await log.enqueue(short, 1)
        assert attempts_at(run.id), "its lease is renewed even if the enqueuer blocks the loop now"
        assert await run.result() == "the worker's"
    assert batches[0] == SHARED


async def test_a_sync_enqueue_and_a_sync_worker(log: EffectLog, batches: list[list[str]]) -> None:
    def without_a_loop() -> None:
        with log.sync.worker(tasks=[short]):
            request_id.set("the enqueuer's")
            assert log.sync.enqueue(short, 1).result() == "unset"

    await asyncio.to_thread(without_a_loop)
    assert batches[0] == SHARED


async def test_an_older_run_goes_first(log: EffectLog, batches: list[list[str]]) -> None:
    async with idle(log, concurrency=1), EffectLog(log._engine.store.name, check_store=False) as other:
        await other.enqueue(short, 1)
        await (await log.enqueue(short, 2)).result()
    assert begun == [1, 2]


async def test_many_enqueues_share_one_claim_within_the_capacity(
    log: EffectLog, batches: list[list[str]]
) -> None:
    gates.update(dict.fromkeys(range(16), asyncio.Event()))
    async with idle(log, concurrency=3) as worker:
        runs = await asyncio.gather(*(log.enqueue(short, n) for n in range(16)))
        assert 1 <= len(worker._executor) <= 3
        gates[0].set()
        await asyncio.gather(*(run.result() for run in runs))
    assert begun == list(range(16))
    assert max(batch.count("Claim") for batch in batches) == 1


async def test_a_drain_executes_the_claim_of_a_cancelled_enqueuer(log: EffectLog) -> None:
    store = log._engine.store
    async with idle(log) as worker:
        store.gate.clear()
        enqueuing = asyncio.create_task(log.enqueue(short, 1))
        await asyncio.sleep(0)
        enqueuing.cancel()
        asyncio.get_running_loop().call_later(0.02, store.gate.set)
        await worker.drain()
        assert holds(store.applied, "EndAttempt:succeeded")
        assert (await (await log.enqueue(short, 2)).record()).state == "pending"


async def test_no_claim_that_could_not_start_the_run(log: EffectLog, batches: list[list[str]]) -> None:
    async with idle(log):
        await log.enqueue(short.with_options(delay=600), 1)
        await log.enqueue(one_at_a_time)
        assert batches[:2] == [["CreateRuns"]] * 2


async def test_no_claim_for_a_worker_on_another_loop(log: EffectLog, batches: list[list[str]]) -> None:
    async with idle(log):
        await asyncio.to_thread(lambda: log.sync.enqueue(short, 1).result())
    assert batches[0] == ["CreateRuns"]


@pytest.mark.parametrize(
    ("store", "first"), [("sqlite", SHARED), ("postgres", SHARED[:1])], indirect=["store"]
)
async def test_an_enqueue_waits_for_no_lock_of_a_limit(
    log: EffectLog, batches: list[list[str]], first: list[str]
) -> None:
    async with idle(log, one_at_a_time):
        await (await log.enqueue(short, 1)).result()
    assert batches[0] == first


async def test_under_load_the_claim_follows_the_enqueue(log: EffectLog, batches: list[list[str]]) -> None:
    await log.enqueue_many(short, [(1,), (2,)])
    async with idle(log) as worker:
        await (await log.enqueue(short, 3)).result()
        assert worker._claim_loop._shares, "the load is over"
    assert batches[1:4] == [["Claim"], ["CreateRuns"], ["Claim"]]


async def test_a_repeated_key_starts_nothing(log: EffectLog) -> None:
    async with idle(log):
        for created in (True, False):
            run = await log.enqueue(short.with_options(idempotency_key="once"), 1)
            assert run.created is created
            await run.result()
    assert begun == [1]


async def test_a_failing_claim_fails_alone(log: EffectLog, batches: list[list[str]]) -> None:
    store = log._engine.store
    async with idle(log) as worker:
        store.fail = lambda commands: StoreError("no claims") if holds(commands, "Claim") else None
        runs = [await log.enqueue(short, 1)]
        while worker._claim_loop._shares:
            await asyncio.sleep(0)
        runs.append(await log.enqueue(short, 2))
        store.fail = lambda _: None
        await asyncio.gather(*(run.result() for run in runs))
    assert batches[:2] == [SHARED, ["CreateRuns"]]
    assert begun == [1, 2]


async def test_an_enqueue_whose_outcome_is_unknown_is_not_applied_again(log: EffectLog) -> None:
    unknown = StoreError("not known", transient=False, reason=StoreTrouble.OUTCOME_UNKNOWN)
    async with idle(log):
        log._engine.store.fail = lambda commands: unknown if holds(commands, "Claim") else None
        with pytest.raises(StoreError, match="not known"):
            await log.enqueue(short, 1)


async def test_an_eager_body_s_enqueue_keeps_the_worker_s_concurrency(log: EffectLog) -> None:
    @durable_task(name="enqueues at once")
    async def parent() -> int:
        child = await log.enqueue(short.with_options(idempotency_key="child"), 1)
        return len(attempts_at(child.id))

    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with idle(log, parent, concurrency=1):
        assert await (await log.enqueue(parent)).result() == 0


# --- What the scheduler reads -------------------------------------------------------------------------------


def calls_of(log: EffectLog, read: str) -> AsyncMock:
    counting = AsyncMock(wraps=getattr(log._engine.store, read))
    setattr(log._engine.store, read, counting)
    return counting


async def test_the_end_of_a_short_run_is_not_read(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("effectlog._core.engine.run_ends.OWN_END_WITHIN", 600.0)
    monkeypatch.setattr("effectlog._core.engine.engine.OWN_END_WITHIN", 600.0)
    ends = calls_of(log, "ends")
    async with idle(log):
        await (await log.enqueue(short, 1)).result()
    assert ends.call_count == 0


async def test_an_end_that_no_commit_reports_is_read_later(log: EffectLog) -> None:
    async with idle(log) as worker:
        run = await log.enqueue(short, 1)
        await run.result()
        worker._claim_loop.began_within = lambda *_: True
        assert await run.result(timeout=30) == "unset"


async def test_short_polls_see_an_end_by_another_process(log: EffectLog) -> None:
    async def poll() -> None:
        for _ in range(100):
            with suppress(TimeoutError):
                await run.result(timeout=0.04)

    gates[1] = asyncio.Event()
    async with idle(log), EffectLog(log._engine.store.name, check_store=False) as other:
        run = await log.enqueue(short, 1)
        await other._engine.commit(CancelRun(run.id, force=True))
        try:
            with pytest.raises(RunCancelled):
                await poll()
        finally:
            gates[1].set()


async def test_the_end_of_a_run_costs_one_poll(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> None:
    def block_until_reported() -> None:
        """A commit that the store's thread reports after the poll has begun would rightly cost another."""
        reported = threading.Event()
        log._engine.store.hand_over(lambda _: reported.set())
        reported.wait()

    def submit_and_block(*commands: Any, **options: Any) -> Any:
        outcomes = submit(*commands, **options)
        block_until_reported()
        return outcomes

    monkeypatch.setattr("effectlog._core.worker.claim_loop._NEXT_LOOK", 600.0)
    # A worker's reports and its schedules start rounds of their own.
    monkeypatch.setattr("effectlog._core.worker.maintenance.Upkeep._every", AsyncMock())
    monkeypatch.setattr(
        "effectlog._core.worker.schedules.Ticker.tick", AsyncMock(return_value=(False, math.inf))
    )
    gates.update({n: asyncio.Event() for n in range(10)})
    runs = await log.enqueue_many(short, [(n,) for n in gates])
    block_until_reported()
    submit = log._engine.submit
    monkeypatch.setattr(log._engine, "submit", submit_and_block)
    async with idle(log) as worker:
        due, looked = calls_of(log, "due"), worker._claim_loop.looked
        for gate, run in zip(gates.values(), runs, strict=True):
            looked.clear()
            gate.set()
            await looked.wait()
            await run.result()
    assert due.call_count == len(runs)


async def test_another_process_s_run_is_claimed_before_owners_are_read(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("effectlog._core.worker.claim_loop.LIVENESS_INTERVAL", 600.0)
    async with idle(log) as worker, EffectLog(log._engine.store.name, check_store=False) as other:
        owners = calls_of(log, "owners")
        worker._claim_loop._owners_at -= 600.0
        run = await other.enqueue(short, 1)
        worker._claim_loop.look_around()
        await run.result()
        assert owners.call_count == 0


async def test_a_run_that_is_claimed_at_once_wakes_no_listener(log: EffectLog) -> None:
    due: list[bool] = []
    async with idle(log):
        log._engine.changes.listen(due.append)
        await (await log.enqueue(short, 1)).result()
    assert not any(due)
