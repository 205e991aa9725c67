"""Danger: a resumed run asks a provider that it had replaced, so that two pay, or never asks one again."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import time
import uuid
import warnings
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.failing_store import FailingStore, holds
from support.on_each_store import asked, log, reached, store
from support.providers import (
    Providers,
    alert,
    answer,
    current,
    fail_over,
    providers,
    question_of,
    send,
    send_async,
    task,
)

from effectlog import (
    Applied,
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    StoreError,
    blocking,
    current_attempt,
    current_log,
    durable_task,
    effect,
    fact,
    signal,
)

__all__ = ["log", "providers", "store"]


@pytest.fixture(autouse=True)
def warned(providers: Providers) -> Iterator[list[warnings.WarningMessage]]:
    """A test takes out the warnings that it expects."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", EffectLogWarning)
        yield caught
    assert [str(one.message) for one in caught] == []


# --- One provider pays --------------------------------------------------------------------------------------


def in_handler() -> str:
    try:
        return send("a")
    except ConnectionRefusedError:
        return send("b")


def after_three_tries() -> str:
    return fail_over("a", "a", "a", "b")


def in_a_thread() -> str:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(current_attempt().bind(in_handler)).result()


@durable_task(key="{name}")
def send_once(name: str) -> str:
    return send(name)


def by_another_run() -> str:
    with suppress(ConnectionRefusedError):
        return send("a")
    return send_once("b")


FORMS = {
    lambda: fail_over("a", "b"): 1,
    in_handler: 1,
    after_three_tries: 3,
    in_a_thread: 1,
    by_another_run: 1,
}
"""Each with how often A is down."""


def times_out() -> None:
    current.errors.setdefault("receipt", [TimeoutError()])
    send("receipt")


def is_refused() -> None:
    current.errors.setdefault("receipt", [ConnectionRefusedError()])
    send("receipt")


def is_wrapped() -> None:
    try:
        times_out()
    except TimeoutError:
        alert()
        raise LookupError("no receipt") from None


def is_retried_by_hand() -> None:
    current.errors.setdefault("receipt", [ConnectionRefusedError(), ConnectionRefusedError()])
    for _ in range(2):
        try:
            send("receipt")
        except ConnectionRefusedError as error:
            last = error
        else:
            return
    raise LookupError("no receipt") from last


def loses_its_traceback() -> None:
    try:
        times_out()
    except TimeoutError as error:
        error.with_traceback(None)
        gc.collect()
        raise


def is_released() -> None:
    current.interrupt()


@pytest.mark.parametrize("then", [times_out, is_released])
@pytest.mark.parametrize("form", FORMS)
async def test_each_form_of_fail_over_pays_once(
    log: EffectLog, providers: Providers, warned: list[Any], form: Callable[[], str], then: Callable[[], None]
) -> None:
    providers.down(*["a"] * FORMS[form])
    assert await log.run(task(lambda: (form(), then())[0])) == "b"
    assert [name for name in providers.applied if name != "receipt"] == ["b"]
    assert providers.requests["a"] == FORMS[form]


@pytest.mark.parametrize("then", [is_refused, is_wrapped, is_retried_by_hand, loses_its_traceback])
async def test_a_later_effects_error_sends_only_that_effect_again(
    log: EffectLog, providers: Providers, warned: list[Any], then: Callable[[], None]
) -> None:
    providers.down("a")
    assert await log.run(task(lambda: (fail_over("a", "b"), then())[0])) == "b"
    assert (providers.requests["a"], providers.applied[-1]) == (1, "receipt")


async def test_a_fallbacks_lost_answer_resends_only_the_fallback(
    log: EffectLog, providers: Providers
) -> None:
    providers.down("a")
    providers.errors["b"] = [TimeoutError()]
    assert await log.run(task(in_handler)) == "b"
    assert providers.requests == {"a": 1, "b": 2}


@pytest.mark.parametrize("how", ["timeout", "wait_for"])
async def test_a_timeout_around_a_later_effect_does_not_resend_the_replaced_one(
    log: EffectLog, providers: Providers, how: str
) -> None:
    @effect(key="receipt", in_doubt="resend")
    async def receipt() -> None:
        if current_attempt().number == 1:
            await asyncio.sleep(0.5)

    async def pay() -> None:
        with suppress(ConnectionRefusedError):
            await send_async("a")
        await send_async("b")
        limit = 0.05 if current_attempt().number == 1 else None
        if how == "wait_for":
            await asyncio.wait_for(receipt(), limit)
        else:
            async with asyncio.timeout(limit):
                await receipt()

    providers.down("a")
    await log.run(task(pay, Retry(max_attempts=2, delay=0)))
    assert providers.applied == ["b"]


async def test_a_later_timeout_from_to_thread_does_not_resend_the_replaced_effect(
    log: EffectLog, providers: Providers
) -> None:
    async def pay() -> None:
        await asyncio.to_thread(fail_over, "a", "b")
        await asyncio.to_thread(times_out)

    providers.down("a")
    await log.run(task(pay))
    assert providers.applied == ["b", "receipt"]


@signal(key="paid")
def paid_otherwise() -> str:
    raise NotImplementedError


@effect(key="wire", approval="Wire it?")
def wire() -> str:
    return current.request("wire")


@pytest.mark.parametrize("step", ["signal", "approval", "sleep", "enqueue", "emit"])
async def test_a_parked_run_stays_with_its_fallback(log: EffectLog, providers: Providers, step: str) -> None:
    def pay() -> str:
        with suppress(ConnectionRefusedError):
            return send("a")
        if step == "enqueue":
            return blocking.join([current_log().sync.enqueue(send_once, "b")])[0]
        if step == "emit":
            current_log().sync.emit(event, "b", idempotency_key="b")
            providers.interrupt()
        elif step == "sleep":
            send("b")
            blocking.sleep("nap", 1.1)
        return {"signal": paid_otherwise, "approval": wire}.get(step, lambda: "b")()

    pays = task(pay)
    event = pays.spec.name
    subscriber = task(lambda name: name, on=event)
    providers.down("a")
    async with log.worker(tasks=[pays, send_once, subscriber]):
        run = await log.enqueue(pays)
        if step == "signal":
            await reached(run, "waiting")
            await run.send("paid", "by hand", by="Ada")
        elif step == "approval":
            await asked(run)
            await log.approve(run.id, "wire", by="Ada")
        assert await run.result() != "a"
    assert providers.requests["a"] == 1


async def test_an_early_signal_is_not_returned_before_the_refusal_is_stored(
    tmp_path: Path, providers: Providers
) -> None:
    def pay() -> int:
        with suppress(ConnectionRefusedError):
            send("a")
        busy.fail = lambda commands: error if holds(commands, "Mark") and busy.refused < 3 else None
        paid_otherwise()
        with closing(sqlite3.connect(path)) as db:  # What a crash at this line would leave.
            return db.execute("SELECT count(*) FROM effectlog_marks WHERE by = 'raised'").fetchone()[0]

    busy, error = FailingStore(path := str(tmp_path / "runs.db")), StoreError("busy", transient=True)
    providers.down("a")
    async with EffectLog(busy, check_store=False) as log:
        run = await log.enqueue(pays := task(pay))
        await run.send("paid", "by hand", by="Ada")
        async with log.worker(tasks=[pays]):
            assert await run.result() == 1


async def test_a_child_in_the_callers_transaction_is_never_stored_without_the_refusal(
    store: str, log: EffectLog, providers: Providers
) -> None:
    if store.startswith("postgres"):
        import psycopg

        connect, marks = lambda: psycopg.connect(store), "effectlog.marks"
    else:
        connect, marks = lambda: sqlite3.connect(store), "effectlog_marks"

    def pay() -> int:
        with suppress(ConnectionRefusedError):
            send("a")
        with closing(connect()) as db:
            if isinstance(db, sqlite3.Connection):
                db.execute("BEGIN IMMEDIATE")
            current_log().sync.within(db).enqueue(send_once, "b")
            (count,) = db.execute(f"SELECT count(*) FROM {marks} WHERE by = 'raised'").fetchone()
            db.commit()
        return count

    providers.down("a")
    assert await log.run(task(pay, Retry(max_attempts=1))) == 1


async def test_the_caught_error_of_a_transactional_effect_is_a_refusal(
    log: EffectLog, providers: Providers
) -> None:
    @effect(key="voucher", transactional=True)
    def redeem() -> str:
        return providers.request("voucher")

    def pay() -> str:
        with suppress(LookupError):
            return redeem()
        return (send("b"), providers.interrupt())[0]

    providers.errors["voucher"] = [LookupError()]
    assert (await log.run(task(pay)), providers.applied) == ("b", ["b"])


async def test_an_error_before_the_replay_does_not_resend_the_replaced_effect(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> str:
        if current_attempt().number == 2:
            raise LookupError("the database is away")
        return (fail_over("a", "b"), providers.interrupt())[0]

    providers.down("a")
    assert (await log.run(task(pay)), providers.applied) == ("b", ["b"])


async def test_a_siblings_error_mid_replay_does_not_resend_the_replaced_effect(
    log: EffectLog, providers: Providers
) -> None:
    async def pay() -> None:
        try:
            await send_async("a")
        except ConnectionRefusedError:
            if current_attempt().number == 2:
                await asyncio.Event().wait()
            await send_async("b")
            providers.interrupt()

    async def both() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(pay())
            if current_attempt().number == 2:
                group.create_task(fails())

    async def fails() -> None:
        await asyncio.sleep(0.05)
        raise LookupError("the database is away")

    providers.down("a")
    await log.run(task(both))
    assert providers.applied == ["b"]


async def test_providers_in_turns_are_replayed_in_their_order(log: EffectLog, providers: Providers) -> None:
    def pay() -> list[str]:
        refused = []
        for name in "abba":
            try:
                send(name)
                break
            except ConnectionRefusedError as error:
                refused.append(error.strerror)
        providers.interrupt()
        return refused

    providers.down(*"abb")
    assert await log.run(task(pay)) == ["a is down", "b is down", "b is down"]
    assert (providers.applied, providers.requests) == (["a"], {"a": 2, "b": 2})


async def test_an_effect_that_succeeds_in_a_later_attempt_still_replays_its_refusal(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        try:
            send("a")
        except ConnectionRefusedError:
            send("page")
            providers.interrupt("paged")
            send("a")
            providers.interrupt("paid")
            send("all clear")

    providers.down("a")
    await log.run(task(pay))
    assert providers.applied == ["page", "a", "all clear"]


async def test_a_loop_with_a_deadline_gives_up_again(log: EffectLog, providers: Providers) -> None:
    @effect(key="slow", not_applied=ConnectionRefusedError)
    def slow() -> str:
        time.sleep(0.5)
        return providers.request("a")

    def pay() -> str:
        deadline = time.monotonic() + 0.5
        while True:
            with suppress(ConnectionRefusedError):
                return slow()
            if time.monotonic() >= deadline:
                return (send("b"), providers.interrupt())[0]

    providers.down("a")
    assert (await log.run(task(pay)), providers.applied) == ("b", ["b"])


async def test_a_loop_that_never_comes_to_its_recorded_step_is_held(
    log: EffectLog, providers: Providers, warned: list[Any]
) -> None:
    def pay() -> str:
        while True:
            with suppress(ConnectionRefusedError):
                return send("a")
            if "page" not in providers.applied:
                send("page")
                providers.interrupt()

    providers.down("a")
    assert (await question_of(log, task(pay))).missed == "effect 'send:page'"


async def test_a_skipped_item_stays_skipped_and_is_logged(
    log: EffectLog, providers: Providers, caplog: pytest.LogCaptureFixture
) -> None:
    def mail_all() -> None:
        for name in "abc":
            with suppress(ConnectionRefusedError):
                send(name)
        providers.interrupt()

    providers.down("a")
    await log.run(task(mail_all))
    assert providers.applied == ["b", "c"]
    assert [one.effect_key for one in caplog.records if "stays unsent" in one.getMessage()] == ["send:a"]


# --- The replayed error -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Unreachable(ConnectionRefusedError):
    host: str
    client: Any = None

    def __str__(self) -> str:
        return f"{self.host} by {type(self.client).__name__}"


async def replayed(log: EffectLog, error: Exception, read: Callable[[Any], object]) -> list[object]:
    """Return what the handler has read of the error in each attempt."""
    seen = []

    def pay() -> None:
        try:
            send("a")
        except ConnectionRefusedError as caught:
            seen.append(read(caught))
            send("b")
        current.interrupt()

    current.errors["a"] = [error]
    await log.run(task(pay))
    return seen


async def test_a_replayed_error_has_its_class_attributes_and_cause(log: EffectLog) -> None:
    error = ConnectionRefusedError(111, "down")
    error.__cause__, error.retry_after = KeyError("host"), 5
    first, again = await replayed(
        log, error, lambda e: (type(e), repr(e), str(e), e.errno, e.retry_after, repr(e.__cause__))
    )
    assert first == again


async def test_an_error_keeps_its_text_without_the_attributes_that_made_it(log: EffectLog) -> None:
    seen = await replayed(
        log, Unreachable("bank", object()), lambda e: (isinstance(e, Unreachable), str(e), e.host)
    )
    assert seen == [(True, "bank by object", "bank")] * 2


async def test_a_plain_call_that_gives_up_on_a_replayed_error_raises_its_class(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        try:
            send("a")
        except ConnectionRefusedError:
            send("apology")
            providers.interrupt()
            raise

    providers.errors["a"] = [error := ConnectionRefusedError()]
    error.client = object()
    pays = task(pay, Retry(give_up_on=ConnectionRefusedError), key="order")
    for _ in range(2):
        with pytest.raises(ConnectionRefusedError):
            await asyncio.to_thread(pays)
    assert providers.requests["a"] == 1


async def test_a_handler_that_reads_a_lost_attribute_fails_without_paying_again(
    log: EffectLog, providers: Providers
) -> None:
    error = ConnectionRefusedError()
    error.client = object()
    with pytest.raises(RunFailed, match="has not kept client of this error"):
        await replayed(log, error, lambda caught: caught.client)
    assert providers.applied == ["b"]


async def test_a_class_that_only_the_except_clause_loads_is_found_by_the_next_attempt(
    log: EffectLog, providers: Providers
) -> None:
    name, classes = f"Throttled{uuid.uuid4().hex}", []

    def throttled() -> type[Exception]:
        classes[:] = classes or [type(name, (ConnectionRefusedError,), {})]
        return classes[0]

    def pay() -> str:
        try:
            return send("a")
        except throttled():
            paid = send("b")
        if current_attempt().number == 1:
            classes.pop().__name__ = "of another process"
        providers.interrupt()
        return paid

    providers.errors["a"] = [throttled()()]
    assert (await log.run(task(pay, Retry(max_attempts=1))), providers.applied) == ("b", ["b"])


async def test_an_error_that_is_too_large_to_store_keeps_its_class(store: str) -> None:
    async with EffectLog(store, max_value_bytes=64) as log:
        assert await replayed(log, ConnectionRefusedError("down"), str) == ["down"] * 2


async def test_a_caught_error_does_not_keep_what_its_frames_hold(
    log: EffectLog, providers: Providers
) -> None:
    class Attachment: ...

    attachments: weakref.WeakSet[Attachment] = weakref.WeakSet()

    @effect(key="upload:{number}", not_applied=ConnectionRefusedError)
    def upload(number: int) -> None:
        attachments.add(attachment := Attachment())
        raise ConnectionRefusedError(type(attachment).__name__)

    def upload_all() -> int:
        for number in range(5):
            with suppress(ConnectionRefusedError):
                upload(number)
        send("done")
        gc.collect()
        return len(attachments)

    assert await log.run(task(upload_all)) == 0


# --- The effect is sent again -------------------------------------------------------------------------------


@pytest.mark.parametrize("interrupted", [False, True])
@pytest.mark.parametrize("wrapped", [False, True])
async def test_a_raise_after_another_step_sends_the_effect_again_once_that_is_approved(
    log: EffectLog, providers: Providers, wrapped: bool, interrupted: bool
) -> None:
    def pay() -> str:
        try:
            return send("a")
        except ConnectionRefusedError as error:
            send("alert or fallback")
            if interrupted:
                providers.interrupt()
            if wrapped:
                raise LookupError("not paid") from error
            raise

    providers.down("a")
    # A replayed error uses up no try, so that run needs only one.
    question = await question_of(
        log, pays := task(pay, Retry(max_attempts=2 - interrupted, delay=0), key="k")
    )
    assert providers.requests == {"a": 1, "alert or fallback": 1}
    await answer(log, "approve", question)
    assert await log.run(pays) == "a"


@pytest.mark.parametrize("step", [alert, lambda: fact("now", int), lambda: blocking.sleep("nap", 1.1)])
async def test_an_alert_fact_or_sleep_after_a_caught_error_records_no_refusal(
    log: EffectLog, providers: Providers, warned: list[Any], step: Callable[[], object]
) -> None:
    def pay() -> str:
        while True:
            with suppress(ConnectionRefusedError):
                return send("a")
            step()
            providers.interrupt()

    providers.down("a")
    run = await log.enqueue(pays := task(pay))
    async with log.worker(tasks=[pays]):
        assert await run.result() == "a"
    assert not any(mark.key.startswith("refusal/") for mark in (await log.run_service.stored(run.id)).marks)
    assert step is alert or "an earlier attempt recorded" in str(warned.pop().message)


async def test_a_task_that_gives_up_on_a_replayed_error_is_not_restarted(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        try:
            send("a")
        except ConnectionRefusedError as error:
            send("apology")
            providers.interrupt()
            raise LookupError("the order is cancelled") from error

    providers.down("a")
    with pytest.raises(RunFailed, match="the order is cancelled"):
        await log.run(task(pay, Retry(give_up_on=LookupError)))
    assert providers.applied == ["apology"]


async def test_replayed_errors_allow_no_more_requests_than_max_attempts(
    log: EffectLog, providers: Providers, warned: list[Any]
) -> None:
    async def mail_all() -> None:
        errors = []

        async def mail(name: str) -> None:
            try:
                await send_async(name)
            except ConnectionRefusedError as error:
                errors.append(error)

        await asyncio.gather(*map(mail, "ab"))
        alert()
        raise errors[0]

    providers.down(*"ab" * 20)
    with pytest.raises(RunFailed):
        await log.run(task(mail_all, Retry(max_attempts=3, delay=0)))
    assert max(providers.requests.values()) <= 3


async def test_a_run_that_is_undone_sends_no_replaced_effect(log: EffectLog, providers: Providers) -> None:
    providers.down("a")
    with pytest.raises(RunFailed, match="ZeroDivisionError"):
        await log.run(task(lambda: (fail_over("a", "b"), 1 / 0), Retry(max_attempts=1), on_failure="undo"))
    assert providers.applied == ["b"]


@pytest.mark.parametrize("retry", [Retry(max_attempts=1), "caller"])
async def test_a_retry_starts_with_the_first_provider_if_both_were_down(
    log: EffectLog, providers: Providers, warned: list[Any], retry: Any
) -> None:
    pays = task(lambda: fail_over("a", "b"), retry, key="order")
    providers.down("a", "b")
    with pytest.raises(RunFailed) as failed:
        await log.run(pays)
    if retry != "caller":
        await (await log.get_run(failed.value.run_id)).retry()
    assert (await log.run(pays), providers.applied) == ("a", ["a"])


@pytest.mark.parametrize("retry", [Retry(max_attempts=1), "caller"])
async def test_a_retry_of_the_run_does_not_send_the_replaced_effect(
    log: EffectLog, providers: Providers, caplog: pytest.LogCaptureFixture, retry: Any
) -> None:
    pays = task(lambda: (fail_over("a", "b"), is_refused())[0], retry, key="order")
    providers.down("a")
    with pytest.raises(RunFailed) as failed:
        await log.run(pays)
    run = await log.get_run(failed.value.run_id)
    assert [one.followed_by for one in (await run.record()).effects] == ["effect 'send:b'", None, None]
    assert [one.effect_key for one in caplog.records if "even in a retry" in one.getMessage()] == ["send:a"]
    if retry != "caller":
        await run.retry()
    assert (await log.run(pays), providers.applied) == ("b", ["b", "receipt"])


@pytest.mark.parametrize("together", ["gather", "task group", "pool"])
async def test_a_refused_concurrent_call_is_resent_without_a_warning(
    log: EffectLog, providers: Providers, together: str
) -> None:
    one_by_one = asyncio.Lock()

    async def mail(name: str) -> None:
        async with one_by_one:
            await send_async(name)

    async def mail_all() -> None:
        if together == "gather":
            await asyncio.gather(*map(mail, "abc"))
            return
        async with asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(mail(name))

    def in_a_pool() -> None:
        with ThreadPoolExecutor(1) as pool:
            sent = [pool.submit(current_attempt().bind(send), name) for name in "abc"]
        for one in sent:
            one.result()

    providers.down("a")
    await log.run(task(in_a_pool if together == "pool" else mail_all, Retry(max_attempts=2, delay=0)))
    assert sorted(providers.applied) == ["a", "b", "c"]


async def test_an_effects_own_retries_are_one_refusal(log: EffectLog, providers: Providers) -> None:
    @effect(key="a", not_applied=ConnectionRefusedError, retry=Retry(max_attempts=2, delay=0))
    def insist() -> str:
        return providers.request("a")

    def pay() -> str:
        with suppress(ConnectionRefusedError):
            return insist()
        send("page")
        providers.interrupt()
        return insist()

    providers.down("a", "a", "a")
    assert (await log.run(task(pay)), providers.requests["a"]) == ("a", 4)


async def test_a_run_that_fails_by_its_child_after_a_failed_fail_over_keeps_no_marks(
    log: EffectLog, providers: Providers
) -> None:
    child = task(lambda: send("child"), Retry(max_attempts=1), key="child")

    async def pay() -> None:
        started = await current_log().enqueue(child)
        with suppress(ConnectionRefusedError):
            await asyncio.to_thread(fail_over, "a", "b")
        await started.result()

    providers.down(*"aaabbb", "child")
    parent = task(pay, Retry(max_attempts=1))
    async with log.worker(tasks=[parent, child]):
        run = await log.enqueue(parent)
        assert (await reached(run, "failed")).marks == ()


# --- A refusal of an effect in doubt ------------------------------------------------------------------------


async def test_a_persons_answer_outranks_a_recorded_refusal(log: EffectLog, providers: Providers) -> None:
    def pay() -> str:
        with suppress(ConnectionRefusedError):
            return send("a")
        with suppress(TimeoutError):
            return send("a")
        return wire()

    providers.errors["a"] = [ConnectionRefusedError(), TimeoutError()]
    async with log.worker(tasks=[pays := task(pay)]):
        run = await log.enqueue(pays)
        await asked(run)
        await log.resolve(run.id, "send:a", Applied("found"), by="Ada")
        assert (await run.result(), providers.applied) == ("found", [])
