"""Danger: a task leaves a call to other work and returns. The call is lost, or is sent in every attempt."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import take_unraised
from support.polling import eventually
from support.providers import task

from effectlog import (
    AttemptOver,
    EffectLog,
    EffectLogWarning,
    Retry,
    current_attempt,
    effect,
)
from effectlog._core.attempt import pool_jobs
from effectlog._core.effects import left_behind
from effectlog._core.execution.execute_attempt import AttemptExecutor

SENT: Counter[str] = Counter()
LEFT: list[Any] = []
"""The asyncio tasks or futures that a test's task has left behind."""


@pytest.fixture
def log(tmp_path: Path) -> Iterator[EffectLog]:
    SENT.clear(), LEFT.clear()
    with EffectLog(tmp_path / "runs.db") as opened:
        yield opened


@effect(key="refund")
async def refund() -> None:
    SENT["refund"] += 1


@effect(key="charge", undo=refund)
async def charge() -> None:
    SENT["charge"] += 1


@effect(key="mail")
async def mail() -> str:
    SENT["mail"] += 1
    return "sent"


@effect(key="mail")
def mail_sync() -> str:
    SENT["mail"] += 1
    return "sent"


def leave(call: Callable[[], Any], until: asyncio.Event | None = None) -> None:
    async def later() -> Any:
        if until is not None:
            await until.wait()
        return await call()

    LEFT.append(asyncio.create_task(later()))


async def outcomes() -> list[Any]:
    ended = await asyncio.gather(*LEFT, return_exceptions=True)
    return [type(one) if isinstance(one, BaseException) else one for one in ended]


def before_the_end_is_stored(monkeypatch: pytest.MonkeyPatch, then: Callable[[], Any]) -> None:
    record = AttemptExecutor._record

    async def delayed(executor: AttemptExecutor, command: Any) -> Any:
        await then()
        return await record(executor, command)

    monkeypatch.setattr(AttemptExecutor, "_record", delayed)


def meet_the_end(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Return an event that is set between the task's return and its record, which awaits the late call."""
    has_returned, is_late, pauses = asyncio.Event(), threading.Event(), left_behind._End._pauses
    monkeypatch.setattr(left_behind._End, "_pauses", lambda end: is_late.set() or pauses(end))

    async def let_it_begin() -> None:
        has_returned.set()
        assert await asyncio.to_thread(is_late.wait, 30)
        assert "mail" not in SENT

    before_the_end_is_stored(monkeypatch, let_it_begin)
    return has_returned


@pytest.mark.parametrize("when", ["at once", "before the record", "in a thread", "afterwards"])
async def test_a_late_effect_is_sent_once_and_the_payment_stays(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    go = meet_the_end(monkeypatch) if when in ("before the record", "in a thread") else asyncio.Event()

    async def sell() -> str:
        await charge()
        call = (lambda: asyncio.to_thread(mail_sync)) if when == "in a thread" else mail
        leave(call, None if when == "at once" else go)
        return "sold"

    selling = task(sell, key="order")
    assert await selling() == "sold"
    go.set()
    assert (await selling(), await outcomes(), SENT) == ("sold", ["sent"], {"charge": 1, "mail": 1})


def test_a_late_effect_in_a_bound_thread_is_sent(log: EffectLog) -> None:
    go = threading.Event()

    def sell() -> None:
        LEFT.append(threading.Thread(target=current_attempt().bind(lambda: go.wait(30) and mail_sync())))
        LEFT[0].start()

    task(sell)()
    go.set()
    LEFT[0].join()
    assert SENT == {"mail": 1}


@pytest.mark.parametrize("when", ["before the record", "afterwards"])
@pytest.mark.parametrize("how", ["call", "enqueue"])
async def test_a_late_task_gets_a_run_of_its_own(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, how: str, when: str
) -> None:
    async def notify() -> None:
        await mail()

    go, notifying = asyncio.Event(), task(notify, key="receipt")

    async def start() -> str:
        await (notifying() if how == "call" else log.enqueue(notifying))
        return current_attempt().run_id

    async def sell() -> None:
        leave(start, go)

    async def let_it_end() -> None:
        if not go.is_set():
            go.set()
            await outcomes()

    if when == "before the record":
        before_the_end_is_stored(monkeypatch, let_it_end)
    run = await log.run(task(sell))
    go.set()
    assert (len(await outcomes()), len(await log.list_runs())) == (1, 2)
    await notifying()
    assert (run, SENT, type(LEFT[0].result())) == (None, {"mail": 1}, str)


async def test_only_the_attempt_that_succeeds_sends_its_late_effect(log: EffectLog) -> None:
    go = asyncio.Event()

    async def sell() -> None:
        leave(mail, go)
        if current_attempt().number == 1:
            raise OSError("the database is away")

    await task(sell)()
    go.set()
    assert (await outcomes(), SENT) == ([AttemptOver, "sent"], {"mail": 1})


async def test_a_task_that_returns_but_whose_run_fails_sends_nothing_late(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    go = meet_the_end(monkeypatch)

    async def sell() -> object:
        leave(mail, go)
        return threading.Lock()  # A worker's run needs a result that can be stored.

    async with log.worker(tasks=[selling := task(sell, Retry(max_attempts=1))]):
        run = await log.enqueue(selling)
        await go.wait()
        assert await outcomes() == [AttemptOver]
    assert ((await run.record()).state, SENT, take_unraised()) == ("failed", {}, ["left-behind"])


@pytest.mark.parametrize("first", ["completed", "in doubt"])
async def test_a_key_that_the_run_has_sent_is_not_sent_again(log: EffectLog, first: str) -> None:
    @effect(key="text", in_doubt="resend")
    async def text() -> None:
        SENT["text"] += 1
        if first == "in doubt":
            raise TimeoutError

    async def sell() -> None:
        leave(text, go)
        with suppress(TimeoutError):
            await text()

    go = asyncio.Event()
    await task(sell)()
    take_unraised()
    go.set()
    assert (await outcomes(), SENT, take_unraised()) == ([AttemptOver], {"text": 1}, ["left-behind"])


def test_a_late_job_does_not_repeat_what_a_job_of_an_earlier_attempt_has_sent(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_jobs, "TIME_TO_JOIN", 0.0)
    go = threading.Event()

    def sell() -> None:
        if current_attempt().number == 1:
            pool.submit(mail_sync).result()
            raise OSError("the database is away")
        pool.submit(lambda: go.wait(30) and mail_sync())

    with ThreadPoolExecutor(1) as pool:
        task(sell, on_divergence="fail")()
        go.set()
    assert (SENT, take_unraised()) == ({"mail": 1}, ["left-behind"])


@pytest.mark.parametrize("option", [{"approval": "Pay?"}, {"transactional": True}], ids=min)
async def test_an_effect_that_needs_a_record_warns_and_is_sent_once_the_task_waits_for_it(
    log: EffectLog, option: dict[str, Any]
) -> None:
    @effect(key="pay", **option)
    def pay() -> None:
        SENT["pay"] += 1

    async def sell(*, waits: bool) -> None:
        if waits:
            await asyncio.to_thread(pay)
        else:
            leave(lambda: asyncio.to_thread(pay), go)

    async def without_waiting() -> list[Any]:
        await selling(waits=False)
        go.set()
        return await outcomes()

    go, selling = asyncio.Event(), task(sell)
    with pytest.warns(EffectLogWarning, match="needs a record. In the task, wait for the work"):
        assert (await without_waiting(), SENT) == ([AttemptOver], {})
    async with log.worker(tasks=[selling]):
        run = await log.enqueue(selling, waits=True)
        if "approval" in option:
            await eventually(log.list_questions)
            await log.approve(run.id, "pay", by="ann")
        await run.result(30)
    assert SENT == {"pay": 1}


async def test_a_sync_effect_on_the_runs_own_loop_does_not_block_the_end(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    go = asyncio.Event()

    async def blocks() -> None:
        mail_sync()

    async def sell() -> None:
        leave(blocks, go)

    before_the_end_is_stored(monkeypatch, lambda: go.set() or outcomes())
    with pytest.warns(EffectLogWarning, match="sync effect on the run's event loop"):
        await task(sell)()
    assert (await outcomes(), SENT) == ([AttemptOver], {})


def test_a_late_effect_that_the_loops_end_cancels_warns(log: EffectLog) -> None:
    async def sell() -> None:
        leave(mail)

    asyncio.run(task(sell)())
    assert (SENT, take_unraised()) in (({}, ["left-behind"]), ({"mail": 1}, []))
