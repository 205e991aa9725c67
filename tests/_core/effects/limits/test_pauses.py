"""Danger: a destination says "not now", and its runs die one after the other, or go on knocking."""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.failing_store import FailingStore, holds
from support.own_log import log
from support.polling import eventually

from effectlog import (
    AttemptOutcome,
    Destination,
    EffectLog,
    Rate,
    Retry,
    RunFailed,
    RunState,
    SlowDown,
    Unknown,
    durable_task,
    effect,
)
from effectlog.destinations import STRIPE

pytestmark = allows("no-key")

__all__ = ["log"]

ONCE = Retry(max_attempts=1)
sent: list[tuple[str, float]] = []
answers: dict[str, list[Exception]] = {}


@pytest.fixture(autouse=True)
def _nothing_sent() -> None:
    sent.clear()
    answers.clear()


class TooManyRequestsError(Exception):
    """As HTTP clients raise it."""

    def __init__(self, status: int, seconds: str) -> None:
        super().__init__(f"status {status}")
        self.status_code = status
        self.headers = {"Retry-After": seconds}


def answer(who: str) -> str:
    sent.append((who, time.monotonic()))
    if answers.get(who):
        raise answers[who].pop(0)
    return who


PLAIN = Destination("plain")


@effect(key="plain:{who}", destination=PLAIN)
async def plain(who: str) -> str:
    return answer(who)


@durable_task(retry=ONCE)
async def ask_plain(who: str) -> str:
    return await plain(who)


@pytest.mark.slow
@pytest.mark.parametrize(
    "error",
    [TooManyRequestsError(429, "1"), TooManyRequestsError(503, "1"), SlowDown(retry_after=1)],
    ids=str,
)
async def test_a_pause_holds_for_everybody_and_costs_no_attempt(log: EffectLog, error: Exception) -> None:
    answers["first"] = [error]
    async with asyncio.timeout(20), log.worker(tasks=[ask_plain]):
        first = await log.enqueue(ask_plain, "first")
        await eventually(lambda: sent)
        await asyncio.sleep(0.1)
        second = await log.enqueue(ask_plain, "second")
        assert await second.result() == "second"
        assert await first.result() == "first"
    refused_at = sent[0][1]
    assert all(at - refused_at > 0.9 for _, at in sent[1:]), "somebody sent within the pause"
    record = await first.record()
    assert [attempt.outcome for attempt in record.attempts][:1] == [AttemptOutcome.RELEASED]
    assert record.effects[0].requests == 2


async def test_an_answer_that_is_no_pause_costs_an_attempt_as_ever(log: EffectLog) -> None:
    answers["first"] = [TooManyRequestsError(500, "1")]
    async with asyncio.timeout(20), log.worker(tasks=[ask_plain]):
        run = await log.enqueue(ask_plain, "first")
        await eventually(run.record, lambda record: record.state is RunState.FAILED)


@effect(key="settled:{who}", destination=Destination("settled", settle=timedelta(0)))
async def settled(who: str) -> str:
    return answer(who)


@durable_task(retry=Retry(max_attempts=2, delay=0.2))
async def ask_twice(who: str) -> str:
    return await settled(who)


async def test_a_resend_that_waits_for_a_pause_is_logged_once(
    log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    answers["first"] = [TooManyRequestsError(500, "0")]
    answers["second"] = [TooManyRequestsError(429, "0.6")]
    async with asyncio.timeout(20), log.worker(tasks=[ask_twice]):
        runs = [await log.enqueue(ask_twice, who) for who in ("first", "second")]
        assert [await run.result() for run in runs] == ["first", "second"]
    assert caplog.text.count(f"'settled:first' of run {runs[0].id} is in doubt and is sent again") == 1


seen: list[BaseException] = []


@effect(key="retried", destination=Destination("retried"), retry=Retry(max_attempts=2, delay=0.01))
async def retried() -> str:
    return answer("retried")


@durable_task(retry=ONCE)
async def ask_retried() -> str:
    return await retried()


@pytest.mark.slow
async def test_tries_within_an_attempt_are_not_used_up_either(log: EffectLog) -> None:
    answers["retried"] = [TooManyRequestsError(429, "0.3") for _ in range(4)]
    async with asyncio.timeout(20), log.worker(tasks=[ask_retried]):
        run = await log.enqueue(ask_retried)
        assert await run.result() == "retried"
    times = [at for _, at in sent]
    assert len(times) == 5
    assert all(later - at > 0.29 for at, later in itertools.pairwise(times))


@effect(key="caught", destination=Destination("caught"))
async def caught() -> str:
    return answer("caught")


@durable_task(retry=ONCE)
async def catch() -> str:
    try:
        return await caught()
    except TooManyRequestsError as error:
        return f"another way, because of {error}"


@allows("caught-doubt")
async def test_the_body_gets_the_clients_own_exception(log: EffectLog) -> None:
    answers["caught"] = [TooManyRequestsError(429, "60")]
    async with asyncio.timeout(20), log.worker(tasks=[catch]):
        assert await (await log.enqueue(catch)).result() == "another way, because of status 429"
    (limit,) = [one for one in await log.list_limits() if one.paused_until]
    assert (limit.name, limit.per_second) == ("caught", None)
    assert limit.paused_until is not None


class LockTimeoutError(TooManyRequestsError):
    code = "lock_timeout"


def test_what_concerns_one_object_slows_nobody_else_down() -> None:
    assert STRIPE.concerns_all(TooManyRequestsError(429, "1"))
    assert not STRIPE.concerns_all(LockTimeoutError(429, "1"))


async def _concerns_one(_: BaseException) -> bool:
    return False


@effect(key="{who}", destination=Destination("async rule", concerns_all=_concerns_one))
async def under_an_async_rule(who: str) -> str:
    return answer(who)


@durable_task(retry=ONCE)
async def ask_under_an_async_rule(who: str) -> str:
    return await under_an_async_rule(who)


async def test_a_coroutine_from_concerns_all_pauses_no_other_caller(log: EffectLog) -> None:
    answers["first"] = [SlowDown(retry_after=0.05)]
    with (
        pytest.warns(Warning, match="concerns_all= of async rule returned an awaitable"),
        suppress(RunFailed),
    ):
        await log.run(ask_under_an_async_rule, "first")
    assert not any(limit.paused_until for limit in await log.list_limits())


HALF = Destination("half a second", rate=Rate(2, per=1))


async def _look(who: str) -> Unknown:
    sent.append((f"look-up {who}", time.monotonic()))
    return Unknown(retry_after=0.05)


@effect(key="{who}", destination=HALF, in_doubt=_look, lookup_budget=1.2)
async def looked_up(who: str) -> None:
    sent.append((who, time.monotonic()))
    raise OSError("no answer")


@durable_task(retry=Retry(max_attempts=2, delay=0))
async def ask_looked_up(who: str) -> None:
    await looked_up(who)


@pytest.mark.slow
async def test_look_ups_count_as_requests(tmp_path: Path) -> None:
    """Each gap counts from when the request before it was asked for: that one may have gone out late."""
    store = FailingStore(str(tmp_path / "runs.db"))
    asked_at: dict[int, float] = {}

    def note(commands: Any) -> None:
        if holds(commands, "StartEffect") or holds(commands, "CountLookUp"):
            asked_at[len(sent)] = time.monotonic()

    store.fail = note
    async with asyncio.timeout(20), EffectLog(store) as log, log.worker(tasks=[ask_looked_up]):
        run = await log.enqueue(ask_looked_up, "a")
        await eventually(run.record, lambda record: record.state is RunState.HELD)
    times = [at for _, at in sent]
    assert len(times) > 2
    assert all(later - asked_at[number] > 0.45 for number, later in enumerate(times[1:])), (asked_at, sent)
