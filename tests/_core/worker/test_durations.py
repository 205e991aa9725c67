"""Danger: one duration takes a timedelta and the next one refuses it, or takes it for something else."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from effectlog import ConfigurationError, Destination, EffectLog, Retry, durable_task, effect
from effectlog.cli.worker import worker
from effectlog.destinations import STRIPE
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing import CountingDestination, MovableClock
from effectlog.testing.destinations import Behaviour, Fault, send

MINUTE = timedelta(minutes=1)


@durable_task(name="durations.greet", timeout=MINUTE, retry=Retry(delay=timedelta(0), max_delay=MINUTE))
async def greet(name: str) -> str:
    return greeting(name)


@effect(key="send:{name}", timeout=MINUTE, lookup_budget=MINUTE, retry=Retry(delay=timedelta(0)))
def greeting(name: str) -> str:
    return name


def test_contracts_take_both_and_keep_timedeltas() -> None:
    given = Destination("shop", retention=3600, margin=60.0, settle=0.5, in_flight_wait=1)
    assert given == Destination(
        "shop",
        retention=timedelta(hours=1),
        margin=MINUTE,
        settle=timedelta(milliseconds=500),
        in_flight_wait=timedelta(seconds=1),
    )
    assert given.retention == timedelta(hours=1)
    assert given.replace(settle=3).settle == timedelta(seconds=3)
    assert given.replace(retention=7200.0, margin=MINUTE).send_horizon() == timedelta(hours=2) - MINUTE
    assert Destination.from_json(given.to_json()) == given


def test_what_tests_are_written_with_takes_both(tmp_path: Path) -> None:
    clock, other = MovableClock(), MovableClock()
    clock.advance(MINUTE)
    clock.sleep(MINUTE)
    clock.step_wall(-MINUTE)
    other.advance(seconds=60.0)
    other.sleep(seconds=60.0)
    other.step_wall(seconds=-60.0)
    assert (clock.wall(), clock.monotonic(), clock.boot()) == (other.wall(), other.monotonic(), other.boot())
    assert clock.monotonic() == MovableClock().monotonic() + 60
    for both in ((MINUTE, timedelta(seconds=1)), (60, 1.0)):
        with CountingDestination("look_up", remembers=both[0], index_lag=both[1]) as destination:
            destination.next_request(Fault(delay_before=both[1] / 100, delay_after=both[1] / 100))
            send(destination.url, {"operation": "a"}, timeout=both[0])
            assert len(destination.wait_for_effects(1, timeout=both[0])) == 1
            assert len(destination.wait_for_requests(1, timeout=both[0])) == 1
            assert destination.look_up("a") == []
            destination.advance(both[1])
            assert len(destination.look_up("a")) == 1
    assert Behaviour(STRIPE, remembers=60, index_lag=1.0) == Behaviour(
        STRIPE, MINUTE, index_lag=timedelta(seconds=1)
    )


def test_stores_take_both(tmp_path: Path) -> None:
    for short in (0.5, timedelta(milliseconds=500)):
        SqliteStore(tmp_path / "a.db", busy_timeout=short)
        PostgresStore("postgresql://localhost/a", patience=short, grace=short, time_limit=short)
    with pytest.raises(ConfigurationError, match="SqliteStore\\(busy_timeout='5'"):
        SqliteStore(tmp_path / "a.db", busy_timeout="5")  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="PostgresStore\\(grace"):
        PostgresStore("postgresql://localhost/a", grace=timedelta(seconds=-1))


def test_retries_reckon_in_seconds() -> None:
    retry = Retry(delay=MINUTE, max_delay=timedelta(hours=1), jitter=0.0)
    assert (retry.delay, retry.max_delay) == (60.0, 3600.0)
    assert retry == Retry(delay=60.0, max_delay=3600.0, jitter=0.0)
    assert [retry.delay_after(1), retry.delay_after(2)] == [60.0, 120.0]
    with pytest.raises(ConfigurationError, match="delay"):
        Retry(delay=timedelta(seconds=-1))
    with pytest.raises(ConfigurationError, match="backoff"):
        Retry(backoff=MINUTE)  # type: ignore[arg-type]


async def test_declared_and_waited_for(tmp_path: Path) -> None:
    assert greet.spec.timeout == 60.0
    assert greet.with_options(delay=MINUTE).options.delay == 60.0
    async with EffectLog(tmp_path / "orders.db", lease=MINUTE, heartbeat=timedelta(seconds=10)) as log:
        run = await log.enqueue(greet.with_options(delay=timedelta(milliseconds=1)), "Ada")
        with pytest.raises(TimeoutError, match="within 0 s"):
            await run.result(timeout=timedelta(seconds=-1))
        async with log.worker(retention=MINUTE) as worker:
            assert await run.result(timeout=MINUTE) == "Ada"
            assert await worker.drain(timeout=MINUTE)
        assert await log.purge(MINUTE) == 0


@pytest.mark.parametrize(
    ("given", "seconds"),
    [("90", 90.0), ("0.5", 0.5), ("90s", 90.0), ("2m", 120.0), ("soon", None), ("-1", None)],
)
def test_the_command_line_takes_seconds_and_units(given: str, seconds: float | None) -> None:
    arguments = ["--lease", given, "--drain", given, "shop"]
    if seconds is None:
        refused = CliRunner().invoke(worker, arguments)
        assert refused.exit_code == 2
        assert "range" in refused.output or "'soon' is not a duration" in refused.output
    else:
        context = worker.make_context("worker", arguments)
        assert (context.params["lease"], context.params["drain"]) == (seconds, seconds)
