"""Danger: a run that stops for a missing key spins, or its message leads nowhere or to a second request."""

from __future__ import annotations

import asyncio
import re
import shlex
import uuid
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from support.allowed_warnings import allows
from support.on_each_store import log, reached, store
from support.polling import eventually
from support.terminal import Terminal

from effectlog import (
    EffectLog,
    Retry,
    RunFailed,
    RunHeld,
    SlowDown,
    current_attempt,
    durable_task,
    effect,
    operation_id,
)

__all__ = ["log", "store"]
pytestmark = allows("caught-doubt", "no-key")

RETRIES = {"default": None, "patient": Retry.patient(delay=0), "caller": "caller", "own": Retry(delay=0)}


class Declined(Exception):
    status_code = 402


class Shop:
    """Effects without a key, whose first requests raise the given errors. ``deploy`` declares one anew."""

    def __init__(self, **errors: list[type[BaseException]]) -> None:
        self.errors, self.requests, self.effects = errors, Counter[str](), {}
        self.prefix = uuid.uuid4().hex

    def request(self, name: str) -> str:
        self.requests[name] += 1
        if self.errors.get(name):
            raise self.errors[name].pop(0)
        return name

    def deploy(self, name: str, function: Any = None, **options: Any) -> Any:
        function = function or (lambda: self.request(name))
        self.effects[name] = effect(key=name, name=f"{self.prefix}.{name}", **options)(function)
        return self.effects[name]

    def send(self, name: str) -> Any:
        return (self.effects.get(name) or self.deploy(name))()

    def task(self, body: Any, retry: str = "default", **options: Any) -> Any:
        return durable_task(name=uuid.uuid4().hex, key="order", retry=RETRIES[retry], **options)(body)


async def stopped(log: EffectLog, task: Any) -> Exception:
    with pytest.raises((RunFailed, RunHeld)) as caught:
        await log.run(task)
    return caught.value


def enter(command: str) -> str:
    """The shell has no store of its own, so the command must name it."""
    assert " --store " in command, command
    done = Terminal(Path(), "none").inside(*shlex.split(command)[1:])
    assert done.code == 0, done
    return done.out + done.err


def obey(message: object) -> None:
    """Enter the command that the message names for the time after a change, unless that is the next call."""
    way_on = str(message).partition("fter the change")[2]
    if "call the task again" not in way_on:
        enter(re.search(r"'(effectlog .*?)'(\.|$)", way_on, re.MULTILINE)[1])


async def attempts(log: EffectLog, task: Any) -> int:
    return len((await (await log.find_run(task, "order")).record()).attempts)


@pytest.mark.parametrize("retry", RETRIES)
async def test_allowing_copies_finishes_the_same_run(log: EffectLog, retry: str) -> None:
    shop = Shop(read=[TimeoutError])
    task = shop.task(lambda: [shop.send("charge"), shop.send("read"), shop.send("mail")], retry)
    error = await stopped(log, task)
    assert f'give {shop.prefix}.read in_doubt="resend", but never for a payment' in str(error)
    assert isinstance(error, RunHeld) == (retry == "patient")
    assert await attempts(log, task) == 1
    shop.deploy("read", in_doubt="resend")
    obey(error)
    assert await log.run(task) == ["charge", "read", "mail"]
    assert shop.requests == {"charge": 1, "read": 2, "mail": 1}


@pytest.mark.parametrize("retry", RETRIES)
@pytest.mark.parametrize("before", [[], [SlowDown(retry_after=0)]], ids=["at once", "after a rate limit"])
async def test_naming_the_refusal_in_final_finishes_the_same_run(
    log: EffectLog, retry: str, before: list
) -> None:
    def pay() -> str:
        try:
            return shop.send("charge")
        except Declined as declined:
            if not hasattr(declined, "effect_key"):
                raise
            return shop.send("sorry")

    shop = Shop(charge=[*before, Declined, Declined])
    task = shop.task(pay, retry)
    while shop.requests["charge"] <= len(before):
        error = await stopped(log, task)
    assert "name that in final=" in str(error)
    shop.deploy("charge", final=Declined)
    obey(error)
    assert await log.run(task) == "sorry"
    assert shop.requests == {"charge": len(before) + 1 + (retry == "patient"), "sorry": 1}
    assert await log.list_doubts() == []


async def test_naming_the_error_in_not_applied_lets_the_run_go_on(log: EffectLog) -> None:
    shop = Shop(charge=[LookupError])
    await stopped(log, task := shop.task(lambda: shop.send("charge"), "caller"))
    shop.deploy("charge", not_applied=LookupError)
    assert (await log.run(task), shop.requests) == ("charge", {"charge": 2})


@pytest.mark.parametrize("retry", RETRIES)
@pytest.mark.parametrize("answer", ["--applied-text found", "--not-applied"])
async def test_a_check_at_the_destination_finishes_the_same_run(
    log: EffectLog, store: str, retry: str, answer: str
) -> None:
    shop = Shop(charge=[TimeoutError])
    error = await stopped(log, task := shop.task(lambda: shop.send("charge"), retry))
    shown = enter(re.search(r"'(effectlog show .*?)'", str(error))[1])
    assert "never for a payment" in shown
    assert "never for a payment" in enter(shlex.join(["effectlog", "doubts", "--store", store]))
    resolve = re.search(r"effectlog resolve .*--not-applied --if-requests.*", shown)[0]
    if then := re.search(r"'(effectlog retry .*?)'", enter(resolve.replace("--not-applied", answer))):
        enter(then[1])
    is_found = "found" in answer
    assert await log.run(task) == ("found" if is_found else "charge")
    assert shop.requests == {"charge": 2 - is_found}


async def test_a_later_call_gets_the_recorded_error_even_if_it_would_send_a_key(log: EffectLog) -> None:
    shop = Shop(charge=[Declined])
    task = shop.task(lambda: shop.send("charge"), "caller")
    await stopped(log, task)
    shop.deploy("charge", lambda: shop.request("charge") + operation_id())
    with pytest.raises(Declined) as caught:
        await asyncio.to_thread(task)
    assert any("has sent nothing" in note for note in caught.value.__notes__)
    assert shop.requests == {"charge": 1}


async def test_a_task_that_would_undo_is_held_and_then_finishes(log: EffectLog) -> None:
    shop = Shop(ship=[TimeoutError])
    shop.deploy("charge", undo=shop.deploy("refund"))
    task = shop.task(lambda: [shop.send("charge"), shop.send("ship")], on_failure="undo")
    error = await stopped(log, task)
    assert isinstance(error, RunHeld)
    shop.deploy("ship", in_doubt="resend")
    obey(error)
    await log.run(task)
    assert shop.requests == {"charge": 1, "ship": 2}


@pytest.mark.parametrize("retry", ["default", "patient"])
@pytest.mark.parametrize("error", [TimeoutError, LookupError])
async def test_an_undo_sends_no_second_refund_until_it_may(
    log: EffectLog, store: str, retry: str, error: type[Exception]
) -> None:
    shop = Shop(refund=[error], ship=[Declined])
    shop.deploy("charge", undo=shop.deploy("refund"))
    shop.deploy("ship", final=Declined)
    task = shop.task(lambda: [shop.send("charge"), shop.send("ship")], retry, on_failure="undo")
    async with log.worker(tasks=[task]):
        run = await log.enqueue(task)
        (found,) = await eventually(lambda: log.list_runs(parent_id=run.id), bool)
        undo = await log.get_run(found.id)
        assert len((await reached(undo, "held" if retry == "patient" else "failed")).attempts) == 1
    assert shop.requests["refund"] == 1
    obey(await asyncio.to_thread(enter, shlex.join(["effectlog", "show", undo.id, "--store", store])))
    # Only a new process could declare an undo's name again.
    undone_by = shop.effects["refund"]._self_caller
    undone_by.spec = replace(undone_by.spec, declared_doubt=True)
    async with log.worker(tasks=[task]):
        await reached(undo, "succeeded")
    assert shop.requests == {"charge": 1, "ship": 1, "refund": 2}


@pytest.mark.parametrize("retry", ["default", "patient"])
@pytest.mark.parametrize("limit", ["asyncio.timeout", "wait_for a task", "the task's", "the effect's"])
async def test_a_time_limit_sends_no_copy(log: EffectLog, limit: str, retry: str) -> None:
    async def charge() -> str:
        shop.request("charge")
        if shop.requests["charge"] == 1:
            await is_cut.wait()
            raise ConnectionResetError
        return "charge"

    async def pay() -> str:
        if limit == "wait_for a task" and not shop.requests:
            try:
                return await asyncio.wait_for(asyncio.ensure_future(shop.send("charge")), 0.5)
            finally:
                is_cut.set()
        async with asyncio.timeout(0.5 if limit == "asyncio.timeout" and not shop.requests else None):
            return await shop.send("charge")

    shop, is_cut = Shop(), asyncio.Event()
    shop.deploy("charge", charge, timeout=0.5 if limit == "the effect's" else None)
    task = shop.task(pay, retry, timeout=1 if limit == "the task's" else None)
    error = await stopped(log, task)
    assert isinstance(error, RunHeld) == (retry == "patient" or limit != "the effect's")
    assert (await attempts(log, task), shop.requests) == (1, {"charge": 1})
    obey(error)
    shop.deploy("charge", charge, in_doubt="resend")
    assert await log.run(task) == "charge"


async def test_a_tasks_timeout_after_best_effort_work_is_retried(log: EffectLog) -> None:
    async def pay() -> str:
        with suppress(TimeoutError):
            shop.send("track")
        if current_attempt().number == 1:
            await asyncio.Event().wait()
        return shop.send("charge")

    shop = Shop(track=[TimeoutError])
    assert await log.run(shop.task(pay, "own", timeout=1)) == "charge"
    assert shop.requests == {"track": 1, "charge": 1}


async def test_a_run_is_held_for_the_stop_that_it_has_raised(log: EffectLog) -> None:
    def pay() -> str:
        with suppress(TimeoutError):
            shop.send("audit")
        return shop.send("read")

    shop = Shop(audit=[TimeoutError], read=[TimeoutError])
    error = await stopped(log, task := shop.task(pay, "patient"))
    shop.deploy("read", in_doubt="resend")
    obey(error)
    assert (await log.run(task), shop.requests) == ("read", {"audit": 1, "read": 2})


async def test_a_cancelled_run_is_not_resent_by_its_retry(log: EffectLog) -> None:
    async def charge() -> None:
        shop.request("charge")
        await asyncio.Event().wait()

    async def pay() -> None:
        await shop.send("charge")

    shop = Shop()
    shop.deploy("charge", charge)
    async with log.worker(tasks=[task := shop.task(pay)]):
        run = await log.enqueue(task)
        await eventually(run.record, lambda _: shop.requests)
        await run.cancel()
        await reached(run, "cancelled")
        await run.retry()
        await reached(run, "held")
    assert shop.requests == {"charge": 1}


def test_a_keyboard_interrupt_executes_the_effect_again(store: str) -> None:
    shop = Shop(charge=[KeyboardInterrupt])
    task = shop.task(lambda: shop.send("charge"), "caller")
    with EffectLog(store):
        with suppress(KeyboardInterrupt, RunFailed):
            task()
        assert (task(), shop.requests) == ("charge", {"charge": 2})


async def test_a_loop_that_waits_for_a_success_is_held(log: EffectLog) -> None:
    def pay() -> str:
        while True:
            with suppress(TimeoutError):
                return shop.send("charge")

    shop = Shop(charge=[TimeoutError])
    error = await stopped(log, task := shop.task(pay))
    assert (type(error), shop.requests) == (RunHeld, {"charge": 1})
    obey(error)
    assert await log.run(task) == "charge"


async def test_a_stopped_fallback_names_the_command_for_a_held_run(log: EffectLog) -> None:
    def pay() -> str:
        try:
            return shop.send("card")
        except TimeoutError:
            return shop.send("invoice")

    shop = Shop(card=[TimeoutError])
    obey(await stopped(log, task := shop.task(pay)))
    assert (await log.run(task), shop.requests) == ("card", {"card": 2})


async def test_best_effort_work_stops_nothing(log: EffectLog) -> None:
    def pay() -> str:
        with suppress(TimeoutError):
            shop.send("track")
        return shop.send("charge")

    shop = Shop(track=[TimeoutError], charge=[ConnectionRefusedError] * 12)
    shop.deploy("charge", not_applied=ConnectionRefusedError)
    assert await log.run(shop.task(pay, "patient")) == "charge"
    assert shop.requests == {"track": 1, "charge": 13}


async def test_an_alerts_lost_answer_does_not_end_the_retries_of_what_it_reports(log: EffectLog) -> None:
    def pay() -> str:
        try:
            return shop.send("charge")
        except TimeoutError:
            shop.send("page")
            raise

    shop = Shop(charge=[TimeoutError] * 2, page=[TimeoutError])
    shop.deploy("charge", own_key=True)
    shop.deploy("page", after_doubt=True)
    assert (await log.run(shop.task(pay, "own")), shop.requests) == ("charge", {"charge": 3, "page": 1})


@pytest.mark.parametrize("later", [[], ["b"]], ids=["alone", "in a batch"])
async def test_a_patient_task_that_counts_the_stop_is_held_in_the_end(
    log: EffectLog, later: list[str]
) -> None:
    def pay() -> None:
        failed = 0
        for name in ("a", *later):
            try:
                shop.send(name)
            except TimeoutError:
                failed += 1
        if failed:
            raise RuntimeError("some are unsent")

    shop = Shop(a=[TimeoutError])
    error = await stopped(log, task := shop.task(pay, "patient"))
    assert (type(error), await attempts(log, task), shop.requests["a"]) == (RunHeld, 10, 1)
    obey(error)
    with suppress(RunHeld):
        await log.run(task)
    for question in await log.list_questions():  # The task has gone on from the error.
        await log.approve(question.run_id, question.effect_key, by="Ada")
    await log.run(task)
    assert shop.requests == {"a": 2, **dict.fromkeys(later, 1)}


@pytest.mark.parametrize(("names", "refused_gets"), [("acb", 2), ("abc", 1)])
async def test_a_group_sends_what_it_may_before_the_stop_ends_it(
    log: EffectLog, names: str, refused_gets: int
) -> None:
    """A refused item waits for a later doubt, which may be its fallback's."""

    def pay() -> None:
        errors = []
        for name in names:
            try:
                send(name)
            except OSError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("unsent", errors)

    shop = Shop(b=[ConnectionRefusedError], c=[TimeoutError])
    send = effect(key="{name}", name=shop.prefix, not_applied=ConnectionRefusedError)(shop.request)
    error = await stopped(log, task := shop.task(pay, "own"))
    assert (await attempts(log, task), shop.requests) == (refused_gets, {"a": 1, "b": refused_gets, "c": 1})
    send = effect(key="{name}", name=shop.prefix, in_doubt="resend")(shop.request)
    obey(error)
    await log.run(task)
    assert shop.requests == {"a": 1, "b": 2, "c": 2}


@pytest.mark.parametrize("inner_retry", ["default", "caller"])
@pytest.mark.parametrize("outer_retry", ["default", "patient"])
async def test_an_inner_runs_stop_is_obeyed_from_its_caller(
    log: EffectLog, inner_retry: str, outer_retry: str
) -> None:
    shop = Shop(read=[TimeoutError])
    inner = shop.task(lambda: shop.send("read"), inner_retry)
    outer = shop.task(lambda: [shop.send("charge"), inner()], outer_retry)
    message = str(await stopped(log, outer))
    assert await attempts(log, outer) <= 2
    if "never for a payment" not in message:
        message = enter(re.search(r"'(effectlog show .*?)'", message)[1])
    shop.deploy("read", in_doubt="resend")
    obey(message)
    assert (await log.run(outer), shop.requests) == (["charge", "read"], {"charge": 1, "read": 2})


async def test_one_declaration_and_one_command_finish_a_held_fan_out(log: EffectLog) -> None:
    async def read(name: str) -> str:
        return shop.request(name)

    async def read_all() -> list[str]:
        found = await asyncio.gather(*map(send, "abc"), return_exceptions=True)
        if errors := [one for one in found if isinstance(one, Exception)]:
            raise ExceptionGroup("unread", errors)
        return found

    shop = Shop(a=[TimeoutError], b=[TimeoutError], c=[TimeoutError])
    send = effect(key="{name}", name=shop.prefix)(read)
    error = await stopped(log, task := shop.task(read_all, "patient"))
    send = effect(key="{name}", name=shop.prefix, in_doubt="resend")(read)
    obey(error)
    assert (await log.run(task), shop.requests) == ([*"abc"], dict.fromkeys("abc", 2))
