"""Danger: 300 payments in doubt wait for a provider that is down, keep every place of the workers meanwhile,
and forget with each attempt for how long they have been asking."""

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.ghost import paused

from effectlog import Applied, Destination, EffectLog, NotApplied, Retry, Unknown, durable_task, effect
from effectlog._base.contract import Verdict
from effectlog.store import commands as c

pytestmark = allows("no-key")

Until = Any
AMPLE = 1.5
"""Seconds that a test waits out, and that must not be over before its first questions on a busy machine."""

answers: list[Any] = []
asked: list[float] = []
sent: list[float] = []


class LostError(Exception):
    pass


class BusyError(Exception):
    """Another request with this key is in flight."""


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """What parks after a second in production parks at once here."""
    monkeypatch.setattr("effectlog._core.effects.settle_doubt.PARK_AFTER", 0.05)
    for story in (answers, asked, sent):
        story.clear()


def find() -> Any:
    asked.append(time.monotonic())
    answer = answers.pop(0) if len(answers) > 1 else answers[0]
    if isinstance(answer, Exception):
        raise answer
    return answer


def lose() -> str:
    sent.append(time.monotonic())
    if len(sent) == 1:
        raise LostError("no answer")
    return "sent again"


def declared(name: str, *, settle: float = 0.0, budget: Any = timedelta(days=2), **more: Any) -> Any:
    bank = Destination("parks/bank", settle=settle, on_repeat="ignores")
    return effect(
        key="send",
        name=f"parks/{name}",
        destination=bank,
        in_doubt=find,
        lookup_budget=budget,
        retry=Retry(delay=0.0),
        **more,
    )(lose)


EFFECTS: dict[str, Callable[..., str]] = {
    "patient": declared("patient"),
    "brief": declared("brief", budget=AMPLE),
    "settling": declared("settling", settle=AMPLE),
}


@durable_task(name="parks/pay", retry=Retry(max_attempts=1))
def pay(which: str) -> str:
    return EFFECTS[which]()


@durable_task(name="parks/pay-again", retry=Retry(delay=0.0))
def pay_again() -> str:
    return EFFECTS["patient"]()


@durable_task(name="parks/other")
async def other() -> str:
    return "done"


@pytest.mark.slow
async def test_a_run_frees_its_worker_slot_between_look_ups(each_store: str, until: Until) -> None:
    """With a place for one run, another is executed between two questions."""
    answers[:] = [Unknown(retry_after=0.3)] * 3 + [Applied("found")]
    async with EffectLog(each_store, check_store=False) as log, log.worker(concurrency=1):
        run = await log.enqueue(pay, "patient")
        record = await until(run, "waiting")
        assert record.waiting is not None
        assert (record.waiting.kind, record.waiting.key) == ("doubt", "send")
        (doubt,) = await log.list_doubts()
        assert doubt.next_look == record.waiting.until
        assert await (await log.enqueue(other)).result(10) == "done"
        assert await run.result(30) == "found"
        record = await run.record()
    assert len(sent) == 1
    assert [attempt.outcome for attempt in record.attempts] == ["waited"] * 3 + ["succeeded"]
    assert record.marks == (), "how long it has been asked about is no mark of the run's own"


async def test_the_budget_counts_over_all_attempts(each_store: str, until: Until) -> None:
    answers[:] = [Unknown(retry_after=0.2)]
    async with EffectLog(each_store, check_store=False) as log, log.worker():
        run = await log.enqueue(pay, "brief")
        record = await until(run, "held")
    assert time.monotonic() - sent[0] >= AMPLE
    assert asked[-1] - asked[0] >= 0.5
    assert len(record.attempts) >= 3
    assert "could not tell for" in record.attempts[-1].error.message
    assert len(sent) == 1


@pytest.mark.slow
async def test_a_provider_that_is_down_uses_no_budget_up(
    each_store: str, until: Until, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last error is shown meanwhile; it ends only after the longest outage."""
    monkeypatch.setattr("effectlog._core.effects.settle_doubt.LONGEST_OUTAGE", 2.5)
    answers[:] = [OSError("the bank is down")]
    async with EffectLog(each_store, check_store=False) as log, log.worker():
        run = await log.enqueue(pay, "brief")
        await until(run, "waiting")
        (doubt,) = await log.list_doubts()
        assert doubt.look_error is not None
        assert doubt.look_error.message == "the bank is down"
        record = await until(run, "held")
    assert asked[-1] - asked[0] >= 2.4
    assert "the bank is down" in record.attempts[-1].error.message
    assert len(sent) == 1


@pytest.mark.parametrize("by", ["a person", "a late answer"])
async def test_a_resolve_or_a_late_result_wakes_a_run_parked_in_doubt(
    each_store: str, until: Until, by: str
) -> None:
    answers[:] = [Unknown(retry_after=3600)]
    async with EffectLog(each_store, check_store=False) as log:
        run = await log.enqueue(pay_again)
        ghost = await paused(log, run, task="parks/pay-again", effect="parks/patient")
        async with log.worker():
            await until(run, "waiting")
            if by == "a person":
                await log.resolve(run.id, "send", Applied("found"), by="ann")
            else:
                await ghost.complete("send", "found")
            assert await run.result(10) == "found"
    assert sent == []
    assert len(asked) == 1


async def test_a_doubt_resolved_while_the_run_is_being_parked_resumes_the_run(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Decided between the last look and the commit that parks it: it goes on at once."""
    answers[:] = [Unknown(retry_after=3600)]
    async with EffectLog(path, check_store=False) as log:
        from effectlog._core.effects import settle_doubt as waits_in_doubt

        park = waits_in_doubt.park

        def decided_first(attempt: Any, wait: Any, parking: Any) -> None:
            decided = c.SettleEffect(attempt.run_id, "send", applied=True, by="webhook", result=b'"just now"')
            (outcome,) = log.run_service.engine.commit_sync(decided)
            assert isinstance(outcome, c.EffectStored)
            park(attempt, wait, parking)

        monkeypatch.setattr(waits_in_doubt, "park", decided_first)
        async with log.worker():
            run = await log.enqueue(pay, "patient")
            assert await run.result(10) == "just now"


async def test_the_settle_time_does_not_begin_anew_with_each_attempt(log: EffectLog) -> None:
    answers[:] = [NotApplied()]
    async with log.worker():
        run = await log.enqueue(pay, "settling")
        assert await run.result(20) == "sent again"
        record = await run.record()
    assert [attempt.outcome for attempt in record.attempts][-2:] == ["waited", "succeeded"]
    assert sent[1] - sent[0] >= AMPLE
    assert len(sent) == 2


async def test_an_in_flight_response_parks_the_run_until_the_resend(log: EffectLog, until: Until) -> None:
    def says(error: BaseException) -> Verdict:
        return Verdict.IN_FLIGHT if isinstance(error, BusyError) else Verdict.UNKNOWN

    busy = Destination("parks/busy", retention=3600, settle=0, in_flight_wait=0.2, classify=says)
    replies: list[Any] = [BusyError("in flight"), BusyError("in flight"), "paid"]

    @effect(key="send", name="parks/busy", destination=busy)
    async def charge() -> str:
        reply = replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return str(reply)

    @durable_task(name="parks/charging", retry=Retry(max_attempts=1))
    async def task() -> str:
        return await charge()

    async with log.worker():
        run = await log.enqueue(task)
        assert (await until(run, "waiting")).waiting is not None
        assert await run.result(20) == "paid"
        record = await run.record()
    assert [attempt.outcome for attempt in record.attempts] == ["waited", "waited", "succeeded"]
    assert record.effects[0].requests == 3
