"""Danger: under ``retry="caller"`` a call repeats a payment, revives a closed run, or waits for ever."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.on_each_store import reached
from support.providers import answer

from effectlog import (
    Applied,
    ConfigurationError,
    Destination,
    EffectLog,
    EffectLogWarning,
    Retry,
    RunCancelled,
    RunFailed,
    RunHeld,
    SlowDown,
    current_log,
    durable_task,
    effect,
    operation_id,
    signal,
)
from effectlog._core.runs.request_deadline import RequestDeadline
from effectlog.store import commands as c
from effectlog.testing import crash_matrix

sent: list[str] = []
errors: list[Exception] = []
"""What the next mails raise."""
gate: list[asyncio.Event] = []
"""If there is one, a mail waits for it."""
DOWN = ConnectionRefusedError


class Declined(Exception):
    pass


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    for one in (sent, errors, gate):
        one.clear()


@effect(key="{what}", in_doubt="hold")
async def send(what: str) -> None:
    sent.append(what)


async def request() -> str:
    sent.append("mail")
    operation_id()
    for one in gate:
        await one.wait()
    if errors:
        raise errors.pop(0)
    return "sent"


mail = effect(key="mail", in_doubt="hold", not_applied=DOWN, final=Declined)(request)


@durable_task(key="order", retry="caller")
async def order() -> str:
    await send("charge")
    return await mail()


@signal(key="go")
async def go() -> None: ...


def task_of(body: Callable[[], Awaitable[Any]], **options: Any) -> Any:
    async def task() -> Any:
        return await body()

    return durable_task(**{"key": "one", "retry": "caller"} | options, name=uuid.uuid4().hex)(task)


async def fail(call: Callable[[], Awaitable[Any]], error: Exception | None = None) -> RunFailed:
    errors.extend([error] if error else [])
    with pytest.raises(RunFailed) as failed:
        await call()
    return failed.value


def notes(error: BaseException) -> str:
    return "\n".join(getattr(error, "__notes__", ()))


CALLS: dict[str, Callable[[EffectLog, Any], Any]] = {
    "plain": lambda _, task: task(),
    "once": lambda _, task: task.once(task.spec.key.render({}, (), {})),
    "log.run": lambda log, task: log.run(task),
}


@pytest.mark.parametrize("how", CALLS)
async def test_each_call_is_one_attempt_that_replays_the_payment(log: EffectLog, how: str) -> None:
    for number in range(1, 5):
        failed = await fail(lambda: CALLS[how](log, order), DOWN(f"outage {number}"))
        assert f"outage {number}" in str(failed)
        assert "is a replay" not in notes(failed)
    assert [await CALLS[how](log, order) for _ in range(2)] == ["sent"] * 2
    assert sent == ["charge", *["mail"] * 5]


async def test_enqueue_never_restarts(log: EffectLog) -> None:
    await fail(order, DOWN())
    run = await log.enqueue(order)
    assert (run.created, (await run.record()).state) == (False, "failed")

    async def awaits_a_child() -> None:
        await (await current_log().enqueue(order)).result()

    await fail(task_of(awaits_a_child))
    assert sent == ["charge", "mail"]


async def test_of_concurrent_repeats_one_restarts(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> None:
    await fail(order, DOWN())
    engine, barrier, refused = log.run_service.engine, asyncio.Barrier(5), []
    submit = engine.submit
    gate.append(asyncio.Event())

    async def together(*commands: Any, **options: Any) -> Any:
        if not isinstance(commands[0], c.RetryRun):
            return await submit(*commands, **options)
        await barrier.wait()
        outcomes = await submit(*commands, **options)
        refused.append(isinstance(outcomes[0], c.Refused))
        if len(refused) == 5:
            gate[0].set()
        return outcomes

    monkeypatch.setattr(engine, "submit", lambda *args, **kw: asyncio.create_task(together(*args, **kw)))
    errors.append(DOWN("second"))
    assert {str(one) for one in await asyncio.gather(*(fail(order) for _ in range(5)))} == {"second"}
    assert (sum(refused), sent) == (4, ["charge", "mail", "mail"])


async def test_a_caller_takes_over_from_one_that_restarted_the_run_and_died(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def restart(_: RequestDeadline, service: Any, run: Any, *__: Any) -> None:
        await service.engine.commit(c.RetryRun(run.id, failed_in=1))

    monkeypatch.setattr(RequestDeadline, "conclude", restart)  # Between seeing the failure and reading it.
    errors.append(DOWN())
    assert await order() == "sent"
    assert sent == ["charge", "mail", "mail"]


# --- Runs that keep their answer ----------------------------------------------------------------------------


async def test_a_final_error_stays(log: EffectLog) -> None:
    await fail(order, Declined())
    failed = await fail(order)
    assert isinstance(failed, Declined)
    assert "is a replay" in notes(failed)
    assert "To try again" not in notes(failed)
    assert [len(run.attempts) for run in await log.list_runs()] == [1]


async def test_a_cancelled_run_stays(log: EffectLog) -> None:
    await (await log.enqueue(order)).cancel()
    with pytest.raises(RunCancelled):
        await order()
    assert not sent


async def test_an_undone_run_stays(log: EffectLog) -> None:
    await (await log.get_run((await fail(order, DOWN())).run_id)).undo(by="Ada")
    failed = await fail(order)
    assert sent == ["charge", "mail"]
    assert "is a replay" in notes(failed)
    assert "effectlog retry" not in notes(failed)


@durable_task
async def refund(run_id: str, error: str) -> None:
    if "refund" in error:
        await send("refund")


@pytest.mark.parametrize("handler", ["pending", "refund", "nothing"])
async def test_a_dead_letter_of_earlier_code_stays_if_its_handler_acts(log: EffectLog, handler: str) -> None:
    earlier = task_of(mail, retry=Retry(max_attempts=1), on_dead=refund)
    await fail(earlier, DOWN(handler))
    if handler != "pending":
        async with log.worker(tasks=[refund]):
            (found,) = await log.list_runs(task=refund)
            await (await log.get_run(found.id)).result()
    await asyncio.gather(task_of(mail, aliases=earlier.spec.name)(), return_exceptions=True)
    assert sent.count("mail") == (2 if handler == "nothing" else 1)


# --- Doubts, and waits inside the call ----------------------------------------------------------------------


async def test_a_doubt_that_holds_is_not_sent_by_the_next_call(log: EffectLog) -> None:
    errors.append(TimeoutError())
    for _ in range(2):
        with pytest.raises(RunHeld):
            await order()
    assert sent == ["charge", "mail"]


async def test_a_doubt_is_resent_only_by_the_next_call(log: EffectLog) -> None:
    task = task_of(effect(key="mail")(request))
    await fail(task, TimeoutError())
    assert (len(sent), await task(), len(sent)) == (1, "sent", 2)


async def test_a_doubt_is_looked_up_inside_the_call(log: EffectLog) -> None:
    errors.append(TimeoutError())
    assert await task_of(effect(key="mail", in_doubt=lambda: Applied("found"))(request))() == "found"
    assert sent == ["mail"]


@pytest.mark.parametrize(
    "options", [{"destination": Destination("post", settle=0)}, {"retry": Retry(delay=0, max_delay=0)}]
)
async def test_a_contracts_wait_and_an_effects_retry_stay_inside_the_call(
    log: EffectLog, options: Any
) -> None:
    errors.append(SlowDown(retry_after=0.01))
    assert await task_of(effect(key="mail", **options)(request))() == "sent"
    assert len(sent) == 2


async def test_the_tasks_timeout_fails_the_run_at_once(log: EffectLog) -> None:
    await fail(task_of(asyncio.Event().wait, timeout=0.01))
    assert [len(run.attempts) for run in await log.list_runs()] == [1]


# --- Inside a task ------------------------------------------------------------------------------------------


async def test_a_call_of_the_outer_task_restarts_the_inner_run(log: EffectLog) -> None:
    outer = task_of(order)
    for _ in range(2):
        assert isinstance(await fail(outer, DOWN()), DOWN)
    assert (await outer(), sent) == ("sent", ["charge", *["mail"] * 3])


async def test_a_new_outer_run_restarts_it_too(log: EffectLog) -> None:
    await fail(order, DOWN())
    assert (await task_of(order)(), sent) == ("sent", ["charge", "mail", "mail"])


async def test_a_retry_loop_in_the_outer_task_restarts_it(log: EffectLog) -> None:
    async def insists() -> str:
        for _ in range(2):
            await fail(order, DOWN())
        return await order()

    assert (await task_of(insists)(), sent) == ("sent", ["charge", *["mail"] * 3])


async def test_a_loop_restarts_it_after_a_wait_for_something_else(log: EffectLog) -> None:
    async def insists() -> str:
        await go()
        await fail(order, DOWN())
        return await order()

    outer = task_of(insists)
    async with log.worker(tasks=[outer, order]):
        await reached(run := await log.enqueue(outer), "waiting")
        await run.send("go", None, by="Ada")
        assert await run.result() == "sent"


async def cleans_up() -> None:
    try:
        await order()
    finally:
        await send("report")


async def test_a_call_that_raises_a_recorded_failure_restarts_it_once_that_is_approved(
    log: EffectLog,
) -> None:
    await fail(outer := task_of(cleans_up), DOWN())
    with pytest.raises(RunHeld):
        await outer()
    assert sent == ["charge", "mail", "report"]
    await answer(log, "approve", *await log.list_questions())
    await outer()
    assert sent == ["charge", "mail", "report", "mail"]


async def test_a_call_that_tries_a_recorded_failure_again_warns_if_no_person_is_asked(log: EffectLog) -> None:
    await fail(outer := task_of(cleans_up, on_divergence="fail"), DOWN())
    with pytest.warns(EffectLogWarning, match="doesn't restart the failed run") as warned:
        await fail(outer)
    assert ([one.filename for one in warned], sent) == ([__file__], ["charge", "mail", "report"])


@allows("kept-failure")
async def test_a_recorded_failure_is_not_tried_again_beside_its_fallback(log: EffectLog) -> None:
    caught = []

    async def falls_back() -> None:
        caught.append(await fail(order))
        await send("letter")
        raise KeyError

    outer = task_of(falls_back)
    await fail(outer, DOWN())
    assert isinstance(await fail(outer), KeyError)
    assert sent == ["charge", "mail", "letter"]
    assert ["is a replay" in notes(one) for one in caught] == [False, True]


@allows("kept-failure")
async def test_a_parked_caller_gets_the_failure_that_it_waited_for(log: EffectLog) -> None:
    async def waits() -> str:
        await go()
        return await mail()

    inner = task_of(waits)

    async def insists() -> str:
        await fail(inner)
        return await inner()  # If this restarted the run, each resume would begin the loop anew.

    outer = task_of(insists)
    errors.append(DOWN())
    async with log.worker(tasks=[outer, inner]):
        run = await log.enqueue(outer)
        await reached(run, "waiting")
        await (await log.find_run(inner, "one")).send("go", None, by="Ada")
        await fail(run.result)
    assert sent == ["mail"]


# --- What the user hears ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "other", [{"on_dead": refund}, {"on_failure": "undo"}, {"on": "order.placed"}, {"every": "0 * * * *"}]
)
def test_options_that_need_a_last_failure_or_have_no_caller_are_refused(other: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match=f"retry='caller' excludes {min(other)}=, because"):
        durable_task(retry="caller", **other)(request)


def test_another_word_is_refused_and_an_effect_has_no_caller() -> None:
    with pytest.raises(ConfigurationError, match=r"retry='Caller'; give a Retry, .* or 'caller'"):
        durable_task(retry="Caller")(request)
    with pytest.raises(ConfigurationError, match=r"retry='caller'; give a Retry, as in \S+$"):
        effect(key="mail", retry="caller")(request)


async def test_a_failure_is_a_warning_for_a_caller_and_an_error_in_a_worker(
    log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    await fail(order, DOWN())
    async with log.worker(tasks=[order]):
        await fail((await log.enqueue(order.with_options(idempotency_key="other"))).result, DOWN())
    levels = [one.levelno for one in caplog.records if "is a dead letter" in one.message]
    assert levels == [logging.WARNING, logging.ERROR]


@pytest.mark.parametrize("how", [*CALLS, "in a task"])
@pytest.mark.parametrize(
    ("options", "error", "curable"),
    [
        ({}, DOWN, True),
        ({}, Declined, False),
        ({"on_dead": refund}, DOWN, False),
        ({"on_failure": "undo"}, DOWN, False),
    ],
)
async def test_without_the_option_a_stored_failure_names_its_cures(
    log: EffectLog, how: str, options: dict[str, Any], error: type[Exception], curable: bool, caplog: Any
) -> None:
    task = task_of(mail, retry=Retry(max_attempts=1), **options)
    call = CALLS.get(how, lambda _, inner: task_of(inner)())
    assert "is a replay" not in notes(await fail(lambda: call(log, task), error()))
    note = notes(await fail(lambda: call(log, task))).rpartition("This error is a replay")
    assert note[1]
    assert caplog.text.count('without retry="caller" a call sends nothing') == curable
    assert sent == ["mail"]


async def test_a_caution_precedes_the_cure_after_the_handler_of_earlier_code(log: EffectLog) -> None:
    earlier = task_of(mail, retry=Retry(max_attempts=1), on_dead=refund)
    await fail(earlier, DOWN())
    note = notes(await fail(task_of(mail, retry=None, aliases=earlier.spec.name)))
    assert ("is a replay" in note, "leave this run as it is" in note) == (True, True)


@pytest.mark.parametrize("keyed", [True, False])
def test_the_crash_matrix_calls_again(keyed: bool) -> None:
    @effect(key="charge")
    async def charge() -> None:
        if keyed:
            operation_id()

    report = crash_matrix(task_of(charge), faults=("lost answer", "destination down"))
    assert {result.state for result in report.results} == {"succeeded", "succeeded" if keyed else "failed"}
    assert ["stops its run" in problem for problem in report.problems] == [True] * (not keyed)
