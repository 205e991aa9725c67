"""On PostgreSQL, a transactional effect has the same guarantees with ``def`` as with ``async def``."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from support.orders import books, is_awaited, orders
from support.polling import eventually
from support.postgres_commands import psql
from support.proxy import Proxy

from effectlog import (
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    RunRecord,
    current_transaction,
    durable_task,
    effect,
)
from effectlog.store.caller_transactions import without_waiting
from effectlog.store.postgres.batch import BlockedError, apply_batch
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.postgres.user_transactions import caller_transactions
from effectlog.testing import run_matrix

INSERT = "INSERT INTO orders VALUES ('a', 1)"
SESSIONS = (
    "FROM pg_stat_activity WHERE application_name = 'effectlog effect' AND datname = current_database()"
)
KILL_ITSELF = "SELECT pg_terminate_backend(pg_backend_pid())"
BEFORE_EACH_STATEMENT: list[Callable[[str], object]] = []


async def perform(statements: list[str]) -> None:
    """Execute statements with either driver. One that begins with "try " has its error swallowed."""
    for statement in statements:
        for hook in BEFORE_EACH_STATEMENT:
            hook(statement)
        with contextlib.suppress(Exception if statement.startswith("try ") else ()):  # type: ignore[arg-type]
            if inspect.isawaitable(done := current_transaction().execute(statement.removeprefix("try "))):
                await done


def tasks(timeout: float | None) -> tuple[Any, Any]:
    @effect(key="write", transactional=True, timeout=timeout, name=f"either.write.{timeout}")
    def write(statements: list[str]) -> None:
        without_waiting(perform(statements))

    @effect(key="write", transactional=True, timeout=timeout, name=f"either.awrite.{timeout}")
    async def awrite(statements: list[str]) -> None:
        await perform(statements)

    @durable_task(retry=Retry(max_attempts=1), name=f"either.writes.{timeout}")
    def writes(*statements: str) -> None:
        write(list(statements))

    @durable_task(retry=Retry(max_attempts=1), name=f"either.awrites.{timeout}")
    async def awrites(*statements: str) -> None:
        await awrite(list(statements))

    return writes, awrites


PLAIN, HASTY = tasks(None), tasks(0.2)


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("effectlog._core.execution.outcome.GIVE_BACK_DELAY", 0.01)
    monkeypatch.setattr(f"{__name__}.BEFORE_EACH_STATEMENT", [])


def outcomes(record: RunRecord) -> list[object]:
    return [attempt.outcome for attempt in record.attempts]


@pytest.mark.parametrize("last", ["SELECT 1", "SELECT 1 / 0"], ids=["returns", "raises"])
async def test_a_function_that_has_committed_is_held_and_not_called_again(either_url: str, last: str) -> None:
    async with EffectLog(either_url) as log:
        with pytest.raises(RunHeld, match="by itself"):
            await log.run(PLAIN[is_awaited(either_url)], INSERT, "COMMIT", last)
    assert await orders(either_url) == ["a"]


@pytest.mark.parametrize("raises", [False, True], ids=["returns", "raises"])
@pytest.mark.usefixtures("own_schedules")
async def test_a_function_that_commits_and_begins_again_is_held_until_it_is_fixed(
    either_url: str, raises: bool
) -> None:
    second = INSERT.replace("'a'", "'b'")
    statements = [INSERT, "COMMIT", "BEGIN", second]

    async def awrite() -> None:
        await perform(statements)
        if raises and "BEGIN" in statements:
            raise OSError("after the writes")

    def write() -> None:
        without_waiting(awrite())

    declared = effect(key="write", transactional=True)(awrite if is_awaited(either_url) else write)
    task = durable_task(key="restarts", name="either.restarts")(declared)
    async with EffectLog(either_url) as log:
        with pytest.raises(
            RunHeld, match="revert any writes that exist, and resolve it as not applied"
        ) as held:
            await log.run(task)
        assert await orders(either_url) == ["a"]
        statements[1:3] = []
        async with psql(either_url) as connection:
            await connection.execute("DELETE FROM orders")
        await log.resolve(held.value.run_id, "write", NotApplied(), by="ann")
        await log.run(task)
    assert await orders(either_url) == ["a", "b"]


async def test_a_function_that_has_rolled_back_is_not_recorded_as_completed(either_url: str) -> None:
    async with EffectLog(either_url) as log:
        with pytest.raises(RunHeld, match="by itself"):
            await log.run(PLAIN[is_awaited(either_url)], INSERT, "ROLLBACK", "SELECT 1")


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("try SELECT 1 / 0", "savepoint of its own"),
        (
            "CREATE TABLE late (n INT UNIQUE INITIALLY DEFERRED); INSERT INTO late VALUES (1), (1)",
            "duplicate",
        ),
    ],
    ids=["swallowed", "deferred"],
)
async def test_a_transaction_that_the_server_refuses_is_the_tasks_error(
    either_url: str, statement: str, message: str
) -> None:
    async with EffectLog(either_url) as log:
        with pytest.raises(RunFailed, match=message):
            await log.run(PLAIN[is_awaited(either_url)], INSERT, statement)
        (record,) = await log.list_runs()
    assert (outcomes(record), record.effects[0].in_doubt) == (["error"], False)
    assert await orders(either_url) == []


@pytest.mark.parametrize("statement", [KILL_ITSELF, f"try {KILL_ITSELF}"], ids=["raised", "swallowed"])
async def test_a_lost_connection_uses_no_attempt_until_it_keeps_happening(
    either_url: str, statement: str
) -> None:
    async with EffectLog(either_url) as log:
        with pytest.raises(RunFailed, match="TransactionLost"):
            await log.run(PLAIN[is_awaited(either_url)], INSERT, statement)
        (record,) = await log.list_runs()
    assert outcomes(record) == ["released"] * 3 + ["error"]
    assert await orders(either_url) == []


@pytest.mark.parametrize(("lose", "requests"), [("answer", 1), ("message", 2), ("silence", 2)])
async def test_a_commit_that_the_network_loses_is_stored_once(
    either_url: str, lose: str, requests: int
) -> None:
    proxy = Proxy(either_url)
    left = [lose]

    def arm(_: str) -> None:
        if left:
            proxy.lose = left.pop().replace("silence", "end")

    BEFORE_EACH_STATEMENT.append(arm)
    async with proxy.running() as url, EffectLog(PostgresStore(url, time_limit=1.0)) as log:
        await log.run(PLAIN[is_awaited(either_url)], INSERT)
        (record,) = await log.list_runs()
    assert (proxy.lost, record.effects[0].requests) == (1, requests)
    assert await orders(either_url) == ["a"]


async def test_a_timeout_cancels_a_statement_that_waits_for_a_lock(
    either_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with EffectLog(either_url) as log, psql(either_url) as other:
        await other.execute("SELECT pg_advisory_lock(1)")
        with pytest.raises(RunFailed, match=r"TimeoutError.*timeout=0.2\); its writes are rolled back"):
            await log.run(HASTY[is_awaited(either_url)], INSERT, "SELECT pg_advisory_xact_lock(1)")
        assert await other.fetchval(f"SELECT count(*) {SESSIONS} AND state <> 'idle'") == 0
        (record,) = await log.list_runs()
    assert (outcomes(record), record.effects[0].in_doubt) == (["error"], False)
    assert await orders(either_url) == []
    assert "can't be interrupted" not in caplog.text


async def test_a_transaction_without_a_timeout_still_ends(
    either_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("effect_transactions", "blocking_pool"):
        monkeypatch.setattr(f"effectlog.store.postgres.user_transactions.{module}.LONGEST", 0.3)
    monkeypatch.setattr("effectlog._core.execution.outcome.LOSSES_OF_THE_STORE", 0)
    async with EffectLog(either_url) as log:
        with pytest.raises(RunFailed, match="TransactionLost"):
            await log.run(PLAIN[is_awaited(either_url)], INSERT, "SELECT pg_sleep(30)")
    assert await orders(either_url) == []


async def test_many_effects_share_the_pools_connections(either_url: str) -> None:
    note_session = "INSERT INTO orders SELECT pg_backend_pid()::text, 1 FROM pg_sleep(0.01)"
    async with EffectLog(PostgresStore(either_url, pool_size=2)) as log:
        await asyncio.gather(*(log.run(PLAIN[is_awaited(either_url)], note_session) for _ in range(12)))
    sessions = await orders(either_url)
    assert (len(sessions), len(set(sessions))) == (12, 2)
    async with psql(either_url) as other:
        # Closing the log has ended them.
        await eventually(
            lambda: other.fetchval(f"SELECT count(*) {SESSIONS}"), lambda count: not count, timeout=5
        )


async def test_an_exhausted_pool_uses_no_attempt(either_url: str) -> None:
    task = PLAIN[is_awaited(either_url)]
    narrow = EffectLog(PostgresStore(either_url, pool_size=1, patience=1.0))
    async with narrow, EffectLog(either_url) as log, psql(either_url) as other:
        await other.execute("SELECT pg_advisory_lock(1)")  # The first run keeps the connection until then.
        runs = [await log.enqueue(task, INSERT, "SELECT pg_advisory_xact_lock(1)") for _ in range(2)]
        async with narrow.worker(tasks=[task]):
            await eventually(
                log.list_runs,
                lambda runs: any(
                    one.error and "raise pool_size" in one.error.message
                    for record in runs
                    for one in record.attempts
                ),
            )
            await other.execute("SELECT pg_advisory_unlock(1)")
            await asyncio.gather(*(run.result(60) for run in runs))
    assert await orders(either_url) == ["a", "a"]


async def test_an_effects_settings_do_not_reach_the_next(either_url: str) -> None:
    task = PLAIN[is_awaited(either_url)]
    async with EffectLog(either_url) as log:
        await log.run(task, "SET search_path TO nowhere", "SET synchronous_commit TO off")
        await log.run(task, "INSERT INTO orders VALUES (current_setting('synchronous_commit'), 1)")
    assert await orders(either_url) == ["on"]


@pytest.mark.paced
async def test_the_record_waits_for_a_heartbeat_that_has_locked_the_run(
    either_url: str, postgres: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lock lasts 0.1 s by the record's own pauses, so a server that stands still doesn't prolong it."""
    pauses: list[float] = []

    async def apply_or_unlock(*args: Any, **options: Any) -> Any:
        try:
            return await apply_batch(*args, **options)
        except BlockedError:
            pauses.append(caller_transactions._PAUSE)
            if math.fsum(pauses) >= 0.1:
                other.rollback()
            raise

    monkeypatch.setattr(caller_transactions, "apply_batch", apply_or_unlock)
    async with EffectLog(either_url) as log:
        with psycopg.connect(postgres) as other:
            BEFORE_EACH_STATEMENT.append(lambda _: other.execute("SELECT FROM effectlog.runs FOR UPDATE"))
            await log.run(PLAIN[is_awaited(either_url)], "SELECT 1")
        (record,) = await log.list_runs()
    assert outcomes(record) == ["succeeded"]
    assert pauses, "the record never met the lock"


@pytest.mark.parametrize(
    "kill", [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=pytest.mark.long)]
)
async def test_the_crash_matrix_finds_one_write_in_each_round(postgres: str, kill: bool) -> None:
    report = await run_matrix(books, store=postgres, faults=("crash", "stale owner"), kill=kill)
    report.raise_if_unsafe()
    how = "kill" if kill else "crash"
    assert {f"{how} before committed book", f"{how} after committed book"} <= {
        one.fault for one in report.results
    }
    written = await orders(postgres)
    assert len(set(written)) == len(written) >= len(report.results)
