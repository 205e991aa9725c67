"""Danger: the barest form, ``@durable_task`` and a direct call, records nothing, so a retry charges again."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.on_each_store import store
from support.providers import task

from effectlog import (
    ConfigurationError,
    EffectLog,
    EncodingError,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    current_attempt,
    durable_task,
    effect,
)
from effectlog._base.model import CALLER
from effectlog._core.execution.first_caller import Executed

__all__ = ["store"]

SENT: Counter[str] = Counter()


@pytest.fixture(autouse=True)
def _nothing_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("EFFECTLOG_STORE", raising=False)
    SENT.clear()


@pytest.fixture
def log(store: str) -> Iterator[EffectLog]:
    with EffectLog(store) as opened:
        yield opened


@effect(key="charge:{order}")
def charge(order: str) -> str:
    SENT[order] += 1
    return f"ch_{order}"


@durable_task
def sell(order: str, client: object = None) -> str:
    return charge(order)


class OutOfStock(Exception):
    def __init__(self, sku: str) -> None:
        super().__init__(f"no more {sku}")
        self.sku = sku


def test_a_call_is_retried_and_charges_once(log: EffectLog) -> None:
    def flaky(order: str) -> str:
        payment = charge(order)
        if current_attempt().number == 1:
            raise OSError("the database is away")
        return payment

    async def flaky_async(order: str) -> str:
        return await asyncio.to_thread(flaky, order)

    assert (task(flaky)("A"), asyncio.run(task(flaky_async)("B"))) == ("ch_A", "ch_B")
    assert SENT == {"A": 1, "B": 1}
    assert [(run.state, run.idempotency_key) for run in log.sync.list_runs()] == [("succeeded", None)] * 2


def test_two_calls_are_two_operations_unless_their_options_have_one_key(log: EffectLog) -> None:
    for _ in range(2):
        sell("A"), sell.with_options(idempotency_key="B")("B")
    assert SENT == {"A": 2, "B": 1}


@allows("unstored-result")
def test_concurrent_calls_each_get_their_own_result(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> None:
    has_ended, is_overtaken, take = threading.Event(), threading.Event(), Executed.take

    def take_late(executed: Executed) -> Any:
        """The first call takes its result only once the second call's run has ended, and before that call."""
        if not has_ended.is_set():
            has_ended.set(), is_overtaken.wait(30)
        else:
            is_overtaken.set(), first.result(30)
        return take(executed)

    monkeypatch.setattr(Executed, "take", take_late)
    make = task(lambda number: (number, threading.Lock()))  # The store can't hold a lock.
    with ThreadPoolExecutor(1) as caller:
        first = caller.submit(make, 1)
        assert has_ended.wait(30)
        assert (make(2)[0], first.result()[0]) == (2, 1)


@pytest.mark.parametrize("ended_by", ["the caller", "a worker"])
def test_the_error_keeps_its_class_and_its_fields(log: EffectLog, ended_by: str) -> None:
    def reserve() -> None:
        raise OutOfStock("tea")

    reserving = task(reserve, Retry(max_attempts=1))
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        if ended_by == "a worker":  # As when it claims the retry first.
            stack.enter_context(log.sync.worker(tasks=[reserving]))
            patch.setattr("effectlog._core.runs.run_here.claimable_in", lambda *_: asyncio.sleep(0, 1.0))
            reserving = reserving.with_options(delay=0.01)
        with pytest.raises(OutOfStock, match="no more tea") as failed:
            reserving()
    assert failed.value.sku == "tea"
    (attempt,) = log.sync.list_runs()[0].attempts
    assert attempt.worker.endswith(CALLER) is (ended_by == "the caller")


def test_inside_a_task_the_call_is_a_part_of_that_run(log: EffectLog) -> None:
    def outer() -> str:
        payment = sell("A", threading.Lock())
        if current_attempt().number == 1:
            raise OSError("the database is away")
        return payment

    assert task(outer)() == "ch_A"
    assert (SENT, len(log.sync.list_runs())) == ({"A": 1}, 1)


def test_inside_a_task_its_options_are_refused_and_not_ignored(log: EffectLog) -> None:
    called = [sell.with_options(idempotency_key="A")]
    with pytest.raises(ConfigurationError, match="Remove with_options, or call its __wrapped__") as refused:
        task(lambda: called[0]("A"))()
    assert not SENT
    called[0] = sell
    (run := log.sync.get_run(refused.value.run_id)).retry()
    with log.sync.worker():
        assert (run.result(30), SENT) == ("ch_A", {"A": 1})


def test_without_an_open_log_the_call_is_refused_until_it_has_one(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"open one with .* write sell\.__wrapped__\(\.\.\.\)$"):
        sell("A")
    assert not SENT
    sell.__wrapped__("A")
    with EffectLog(tmp_path / "runs.db"):
        sell("B")
    assert SENT == {"A": 1, "B": 1}


def test_a_call_that_only_its_caller_could_resume_is_refused_until_it_has_a_key(log: EffectLog) -> None:
    by_caller = task(sell.__wrapped__, "caller")
    with pytest.raises(ConfigurationError, match=r"Give the task key=, or call its once.*__wrapped__"):
        by_caller("A")
    assert (SENT, log.sync.list_runs()) == ({}, [])
    keyed = task(sell.__wrapped__, "caller", key="{order}")
    for _ in range(2):
        by_caller.once("A", "A"), keyed("B")
    assert SENT == {"A": 1, "B": 1}


def test_every_other_refusal_names_the_bare_function(log: EffectLog) -> None:
    async def sell_async(client: object) -> None: ...

    async def on_a_loop() -> None:
        with pytest.raises(ConfigurationError, match=r"would block .* sell\.__wrapped__"):
            sell("A")
        with pytest.raises(EncodingError, match=r"can't be stored.* sell_async\.__wrapped__"):
            await task(sell_async)(threading.Lock())

    asyncio.run(on_a_loop())
    with pytest.raises(EncodingError, match=r"can't be stored.* sell\.__wrapped__"):
        sell("A", threading.Lock())
    assert (SENT, log.sync.list_runs()) == ({}, [])


def test_a_retry_is_advised_only_if_the_caller_has_not_repeated_the_call(log: EffectLog) -> None:
    away = [OSError("the database is away")]

    def ship(order: str) -> None:
        charge(order)
        if away:
            raise away.pop()

    with pytest.raises(RunFailed) as failed:
        task(ship, Retry(max_attempts=1))("A")
    advice = "\n".join(failed.value.__notes__)
    assert re.search(
        r"caller may have repeated the call.* leave this run as it is\. Otherwise .*retry", advice
    )
    (run := log.sync.get_run(failed.value.run_id)).retry()
    with log.sync.worker():
        run.result(30)
    assert SENT == {"A": 1}


def test_a_held_call_is_cancelled_if_its_caller_has_repeated_it(log: EffectLog) -> None:
    lost = [TimeoutError("the request never arrived")]

    @effect(key="pay", in_doubt="hold")
    def pay(order: str) -> None:
        if lost:
            raise lost.pop()
        SENT[order] += 1

    with pytest.raises(RunHeld, match=r"may have repeated the call.*If so, cancel this one first") as held:
        (paying := task(pay))("A")
    paying("A")
    (run := log.sync.get_run(held.value.run_id)).cancel()
    log.sync.resolve(run.id, "pay", NotApplied(), by="Ada")
    assert (run.record().state, SENT) == ("cancelled", {"A": 1})


SHOP = """
import os, sys
from effectlog import EffectLog, durable_task, effect

@effect(key="{step}")
def send(step):
    print(step, flush=True)

@durable_task
def sell(order):
    send("charge")
    if "crash" in sys.argv:
        os.kill(os.getpid(), 9)
    send("receipt")

with EffectLog(sys.argv[1]) as log:
    if "work" not in sys.argv:
        sell("A")
    else:
        with log.sync.worker():
            for run in log.sync.list_runs():
                if run.state != "cancelled":
                    log.sync.get_run(run.id).result(30)
"""


def output_of(folder: Path, *arguments: str) -> str:
    (folder / "shop.py").write_text(SHOP)
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0 or "crash" in arguments, done
    return done.stdout


@pytest.mark.slow
def test_a_worker_finishes_a_killed_call(tmp_path: Path, store: str) -> None:
    sent = [output_of(tmp_path, "shop.py", store, how) for how in ("crash", "work")]
    assert sent == ["charge\n", "receipt\n"]


@pytest.mark.slow
def test_a_killed_call_is_cancelled_if_its_caller_has_repeated_it(tmp_path: Path, store: str) -> None:
    def command(name: str) -> str:
        return output_of(tmp_path, "-m", "effectlog", name, killed.id, "--store", store)

    sent = [output_of(tmp_path, "shop.py", store, how) for how in ("crash", "repeat")]
    assert sent == ["charge\n", "charge\nreceipt\n"]
    with EffectLog(store) as log:
        _, killed = log.sync.list_runs()
    assert "may have repeated the call as another run. If so, cancel this one first" in command("show")
    command("cancel")
    assert output_of(tmp_path, "shop.py", store, "work") == ""
