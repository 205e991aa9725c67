"""Danger: what a task does after a wait is never tried, or its test takes as long as the wait."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import pytest

from effectlog import (
    Retry,
    RunState,
    blocking,
    current_log,
    durable_task,
    effect,
    join,
    operation_id,
    signal,
    sleep,
)
from effectlog.store.postgres.own_writes.optimistic_commit import KnownRuns
from effectlog.testing import CountingDestination, crash_matrix
from effectlog.testing.destinations import send as send_request

THEN = datetime.now(UTC) + timedelta(days=400)
sent: dict[str, str] = {}


@effect(key="send:{what}")
async def send(what: str) -> None:
    sent[operation_id()] = what


@signal(key="delivery:{order}")
async def delivered(order: str) -> str:
    raise NotImplementedError


@durable_task(name="ships for a matrix")
async def ships(part: str) -> str:
    await send("reminder")  # As its parent calls one of its own.
    await sleep("drying", timedelta(days=1))
    return part


@durable_task(name="a year of waits")
async def a_year(order: str) -> str:
    await send("charge")
    await sleep("cool-down", timedelta(days=365))
    if await delivered.within("first day", timedelta(days=1), "nobody's") is None:
        await send("reminder")
    runs = [
        await current_log().enqueue(ships.with_options(idempotency_key=f"ship:{part}"), part) for part in "ab"
    ]
    parts = await join(runs)
    carrier = await delivered(order)
    await send(f"{carrier} has {parts}")
    return carrier


@pytest.mark.slow
def test_a_year_of_waits_is_crashed_at_every_boundary() -> None:
    report = crash_matrix(a_year, "A", faults=("crash",), signals={delivered.key("A"): "UPS"})
    assert report.ok, report
    crashed = " ".join(result.fault for result in report.results)
    for boundary in (
        "before mark timer cool-down",
        "after wait cool-down",
        "after mark over first day",
        "before wait delivery:A",
        "after wait end of a run",
        "before mark end of a run (request 2)",
    ):
        assert boundary in crashed
    assert all(result.state is RunState.SUCCEEDED for result in report.results)


@durable_task(name="dries for a matrix")
def dries(part: str) -> str:
    return part


@signal(key="paid:{order}")
def paid(order: str) -> int:
    raise NotImplementedError


@durable_task(name="a year of waits in a thread")
def a_year_in_a_thread(order: str) -> list[str]:
    log = current_log().sync
    blocking.sleep("cool-down", timedelta(days=365))
    blocking.sleep_until("then", THEN)
    runs = [log.enqueue(dries.with_options(idempotency_key=part), part) for part in "ab"]
    first = runs[0].result()
    return [str(paid(order)), first, *blocking.join(runs)]


@pytest.mark.slow
@pytest.mark.nightly
def test_the_waits_of_a_sync_task_pass_the_crash_matrix() -> None:
    signals = {paid.key("A"): 7}
    report = crash_matrix(a_year_in_a_thread, "A", faults=("crash",), signals=signals)
    assert report.ok, report
    assert {result.state for result in report.results} == {RunState.SUCCEEDED}


@durable_task(name="naps for a year")
async def naps(order: str) -> str:
    await sleep("year", timedelta(days=365))
    return await delivered(order)


@pytest.mark.slow
@pytest.mark.gate_runs("known rows")
@pytest.mark.parametrize("decided_on", ["known rows", "loaded rows"])
def test_waits_pass_the_crash_matrix_on_postgresql(
    postgres_database: str, monkeypatch: pytest.MonkeyPatch, decided_on: str
) -> None:
    if decided_on == "loaded rows":
        monkeypatch.setattr(KnownRuns, "decide", lambda *_: None)
    signals = {delivered.key("A"): "UPS"}
    report = crash_matrix(naps, "A", faults=("crash",), store=postgres_database, signals=signals)
    assert report.ok, report


@durable_task(name="naps for a year and that is all")
async def only_naps() -> None:
    await sleep("year", timedelta(days=365))


@pytest.mark.slow
def test_time_passes_for_whoever_comes_after_a_real_kill() -> None:
    report = crash_matrix(only_naps, faults=("crash",), kill=True)
    assert report.ok, report


def test_an_answer_that_nobody_sends_is_named() -> None:
    report = crash_matrix(follows, "A")
    assert len(report.results) == 1
    with pytest.raises(AssertionError, match=r"waits for signal delivery:A.*signals="):
        report.raise_if_unsafe()


@durable_task(name="follows for a matrix")
async def follows(order: str) -> str:
    return await delivered(order)


# Danger: a test helper waits for an hour, or calls a run failed that merely waits for its time.

TOO_LONG = 20.0


@effect(key="only")
def only(url: str) -> None:
    send_request(url, {"operation": "only"}, key=operation_id())


@durable_task(retry=Retry(delay=3600.0))
def fails_at_first(url: str) -> None:
    only(url)
    raise ConnectionError("not yet")


def test_a_run_that_waits_is_reported_as_waiting() -> None:
    began = time.monotonic()
    with CountingDestination("replay") as destination:
        report = crash_matrix(fails_at_first, destination.url, faults=())
    assert time.monotonic() - began < TOO_LONG
    (result,) = report.results
    assert result.state is RunState.PENDING
    assert "waits until" in str(report)
    assert "run ended" not in str(report)
    with pytest.raises(AssertionError, match="shorter delay"):
        report.raise_if_unsafe()
