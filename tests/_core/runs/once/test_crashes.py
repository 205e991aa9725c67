"""Danger: a crash of the caller or of the joined run makes a second run, a second refund, or none."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.forked import prepared

from effectlog import Applied, NotApplied, Retry, RunState, durable_task, effect
from effectlog.testing import crash_rounds, run_matrix

FAST = Retry(delay=0.0)


def seen(ledger: str) -> list[str]:
    """The destination is a file, so that it outlives a killed process. It applies whatever it is sent."""
    return Path(ledger).read_text(encoding="utf-8").splitlines()


def look_up(ledger: str, what: str) -> Applied | NotApplied:
    return Applied(what.upper()) if what in seen(ledger) else NotApplied()


@effect(key="{what}", in_doubt=look_up)
def send(ledger: str, what: str) -> str:
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{what}\n")
    return what.upper()


@durable_task(name="crashes.refund", retry=FAST)
async def refund(ledger: str) -> str:
    return send(ledger, "refund")


@durable_task(name="crashes.refund in a thread", retry=FAST)
def refund_in_a_thread(ledger: str) -> str:
    return send(ledger, "refund")


@durable_task(name="crashes.caller", retry=FAST)
async def caller(ledger: str) -> None:
    send(ledger, f"told of {await refund.once('A-42', ledger)}")


@durable_task(name="crashes.caller in a thread", retry=FAST)
def caller_in_a_thread(ledger: str) -> None:
    send(ledger, f"told of {refund_in_a_thread.once('A-42', ledger)}")


@durable_task(name="crashes.second caller", retry=FAST)
async def second_caller(ledger: str) -> str:
    return await refund.once("A-42", ledger)


@durable_task(name="crashes.two callers", retry=FAST)
async def two_callers(ledger: str) -> None:
    first, second = await asyncio.gather(refund.once("A-42", ledger), second_caller.once("second", ledger))
    assert first == second
    send(ledger, f"told of {first}")


async def play(task: Any, store: str, folder: Path, fault: str = "crash", *, kill: bool = False) -> None:
    """Inject the fault at each record, and compare what the destination saw in each round."""
    ledger = folder / "ledger"
    ledger.touch()
    before_each_round: list[list[str]] = []

    def begin_round(_: str) -> None:
        before_each_round.append(seen(str(ledger)))
        ledger.write_text("")

    url = store if store.startswith("postgres") else None
    report = await run_matrix(task, str(ledger), faults=(fault,), store=url, setup=begin_round, kill=kill)
    report.raise_if_unsafe()
    for result, saw in zip(report.results, [*before_each_round[1:], seen(str(ledger))], strict=True):
        assert (result.state, saw) == (RunState.SUCCEEDED, ["refund", "told of REFUND"]), result.fault
    assert any("the end of crashes.refund" in result.fault for result in report.results)
    print(len(report.results), "rounds")  # Shown by ``pytest -rP``.


@pytest.mark.slow
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_one_refund_if_another_owner_takes_over(store: str, tmp_path: Path) -> None:
    await play(caller_in_a_thread, store, tmp_path, "stale owner")


@pytest.mark.slow
@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
async def test_one_refund_after_a_real_kill_at_each_record(
    store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A forked process starts sooner than a spawned one.
    monkeypatch.setattr(crash_rounds, "multiprocessing", SimpleNamespace(get_context=lambda _: prepared()))
    await play(caller, store, tmp_path, kill=True)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kill", [False, True], ids=["crash", "kill"])
@pytest.mark.parametrize("task", [caller, caller_in_a_thread, two_callers], ids=["async", "thread", "two"])
async def test_every_caller_refunds_once_after_a_crash_on_both_stores(
    task: Any, kill: bool, store: str, tmp_path: Path
) -> None:
    await play(task, store, tmp_path, kill=kill)
