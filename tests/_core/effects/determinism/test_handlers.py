"""Danger: a task takes a lost answer for a failure, and its handler pays a second provider."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import anyio
import pytest
import tenacity
from support.allowed_warnings import allows
from support.on_each_store import log, store
from support.providers import Providers, alert, current, providers, send, send_async, task

from effectlog import (
    Applied,
    EffectLog,
    Retry,
    RunFailed,
    RunHeld,
    blocking,
    current_attempt,
    current_log,
    durable_task,
    effect,
    operation_id,
)
from effectlog.destinations import IDEMPOTENT

__all__ = ["log", "providers", "store"]
pytestmark = pytest.mark.usefixtures("providers")

ONCE = Retry(max_attempts=1)


class Status(Exception):
    def __init__(self, status: int) -> None:
        self.status_code = status


class PaymentError(Exception):
    pass


def without_key(name: str) -> str:
    current.requests[name] += 1
    if current.errors.get(name):
        raise current.errors[name].pop(0)
    current.applied.append(name)
    return name


def with_key(name: str) -> str:
    operation_id()
    return without_key(name)


def declared(function: Any, label: str, **options: Any) -> Any:
    return effect(key="{name}", name=f"handlers.{label}", **options)(function)


HARMLESS = {
    "an alert": declared(with_key, "alert", after_doubt=True),
    "IDEMPOTENT": declared(with_key, "idempotent", destination=IDEMPOTENT.replace(settle=0)),
    "resend without a key": declared(without_key, "resend", in_doubt="resend"),
}
BINDING = {
    "no policy": declared(with_key, "bare"),
    "resend with a key": declared(with_key, "keyed", in_doubt="resend"),
    "resend with own_key": declared(without_key, "own", in_doubt="resend", own_key=True),
}


def falls_back(first: Any = send, second: Any = send) -> Callable[[], Any]:
    def pay() -> Any:
        try:
            return first("a")
        except Exception:
            return second("b")

    return pay


# --- Which errors and which effects -------------------------------------------------------------------------


@pytest.mark.parametrize("error", [TimeoutError, ConnectionResetError, lambda: Status(503)], ids=range(3))
async def test_a_fallback_for_a_lost_answer_is_not_sent_and_the_retry_settles_it(
    log: EffectLog, error: Any
) -> None:
    current.errors["a"] = [error()]
    assert (await log.run(task(falls_back())), current.requests) == ("a", {"a": 2})
    (record,) = await log.list_runs()
    assert [one.outcome for one in record.attempts] == ["error", "succeeded"]
    assert "doesn't start effect 'send:b'" in record.attempts[0].error.traceback


@allows("caught-doubt")
@pytest.mark.parametrize("error", [PaymentError, lambda: Status(402), ConnectionRefusedError], ids=range(3))
async def test_after_any_other_error_the_fallback_is_sent_and_stays(log: EffectLog, error: Any) -> None:
    current.errors["a"] = [error()]
    pay = falls_back(BINDING["no policy"])
    assert await log.run(task(lambda: (pay(), current.interrupt())[0])) == "b"
    assert current.requests == {"a": 1, "b": 1}


@pytest.mark.parametrize("second", BINDING)
@pytest.mark.parametrize("first", BINDING)
async def test_any_sign_of_a_key_makes_an_effect_count(log: EffectLog, first: str, second: str) -> None:
    current.errors["a"] = [TimeoutError()]
    assert await log.run(task(falls_back(BINDING[first], BINDING[second]))) == "a"
    assert current.requests == {"a": 2}
    assert await log.list_doubts() == []


@allows("caught-doubt")
@pytest.mark.parametrize("which", ["first", "second"])
@pytest.mark.parametrize("kind", HARMLESS)
async def test_nothing_is_stopped_if_either_effect_is_harmless(log: EffectLog, kind: str, which: str) -> None:
    current.errors["a"] = [TimeoutError()]
    assert await log.run(task(falls_back(**{which: HARMLESS[kind]}))) == "b"
    assert current.requests == {"a": 1, "b": 1}


async def test_a_later_error_does_not_hide_an_earlier_lost_answer(log: EffectLog) -> None:
    current.errors["a"] = [TimeoutError(), PaymentError()]
    assert (await log.run(task(falls_back())), current.requests) == ("a", {"a": 3})


async def test_a_handler_may_repeat_its_effect_and_replay_another(log: EffectLog) -> None:
    def pay() -> None:
        send("login")
        try:
            send("a")
        except TimeoutError:
            with pytest.warns(match="key-reused"):
                send("login")
            send("a")
            send("receipt")

    current.errors["a"] = [TimeoutError()]
    await log.run(task(pay, ONCE))
    assert current.requests == {"login": 1, "a": 2, "receipt": 1}


@allows("caught-doubt")
async def test_a_step_after_the_handler_or_in_another_errors_handler_is_sent(log: EffectLog) -> None:
    def pay() -> None:
        with suppress(TimeoutError):
            send("a")
        send("next item")
        try:
            raise TimeoutError
        except TimeoutError:
            send("other")

    current.errors["a"] = [TimeoutError()]
    await log.run(task(pay, ONCE))
    assert current.applied == ["next item", "other"]


# --- How the error arrives, and how the fallback starts -----------------------------------------------------


def wrapped(name: str) -> str:
    try:
        return send(name)
    except TimeoutError:
        raise PaymentError from None


def in_a_pool(name: str) -> str:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(current_attempt().bind(send), name).result()


def on_a_thread(name: str) -> None:
    def quietly() -> None:
        with suppress(BaseException):
            send(name)

    (thread := threading.Thread(target=current_attempt().bind(quietly))).start()
    thread.join()


async def in_a_group(name: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(send_async(name))


@durable_task(name="handlers.inner", key="{name}", retry="caller")
def inner(name: str) -> str:
    return send(name)


@durable_task(name="handlers.two_deep", key="{name}", retry="caller")
def two_deep(name: str) -> str:
    return inner(name)


@durable_task(name="handlers.subscriber", on="handlers.event")
def subscriber(name: str) -> str:
    return send(name)


@durable_task(name="handlers.child", key="{name}", retry=ONCE)
def child(name: str) -> str:
    return send(name)


FIRST = {
    "wrapped": wrapped,
    "tenacity": lambda name: tenacity.Retrying(stop=tenacity.stop_after_attempt(1))(send, name),
    "a pool": in_a_pool,
    "a task group": lambda name: asyncio.run(in_a_group(name)),
    "an inner task": inner,
    "two inner tasks": two_deep,
}
SECOND = {
    "a pool": in_a_pool,
    "a thread": on_a_thread,
    "an inner task": inner,
    "an enqueue": lambda name: current_log().sync.enqueue(child, name),
    "an event": lambda name: current_log().sync.emit("handlers.event", name, idempotency_key=name),
}


@pytest.mark.parametrize(
    "pay",
    [
        *(falls_back(first=one) for one in FIRST.values()),
        *(falls_back(second=one) for one in SECOND.values()),
    ],
    ids=[*(f"after {name}" for name in FIRST), *(f"by {name}" for name in SECOND)],
)
async def test_each_form_of_fallback_is_stopped_and_the_next_call_finishes(log: EffectLog, pay: Any) -> None:
    current.errors["a"] = [TimeoutError()]
    with pytest.raises(RunFailed, match="TimeoutError"):
        await log.run(pays := task(pay, "caller", key="order"))
    assert "while it handles that error" in (await log.list_runs(task=pays.spec.name))[0].error.traceback
    await log.run(pays)
    assert current.requests == {"a": 2}
    assert "b" not in {run.idempotency_key for run in await log.list_runs()}


async def test_a_fallback_for_a_childs_lost_answer_is_not_sent(log: EffectLog) -> None:
    pays = task(falls_back(lambda name: blocking.join([current_log().sync.enqueue(child, name)])))
    current.errors["a"] = [TimeoutError()]
    async with log.worker(tasks=[pays, child]):
        run = await log.enqueue(pays)
        with pytest.raises(RunFailed, match="TimeoutError"):
            await run.result(30)
        (failed,) = await log.list_runs(parent_id=run.id)
        await (await log.get_run(failed.id)).retry()
        await run.retry()
        assert (await run.result(30), current.requests) == (["a"], {"a": 2})


async def test_a_fallback_for_an_inner_tasks_refusal_is_sent(log: EffectLog) -> None:
    current.down("a")
    assert await log.run(task(falls_back(inner, inner))) == "b"


@pytest.mark.parametrize(
    "second",
    [
        send_async,
        lambda name: asyncio.to_thread(send, name),
        lambda name: asyncio.gather(send_async(name)),
        lambda name: asyncio.wait_for(send_async(name), 30),
        lambda name: current_log().enqueue(child, name),
    ],
    ids=["await", "to_thread", "gather", "wait_for", "enqueue"],
)
@pytest.mark.parametrize(
    "first", [send_async, lambda name: asyncio.to_thread(send, name)], ids=["await", "thread"]
)
async def test_an_async_fallback_is_stopped(log: EffectLog, first: Any, second: Any) -> None:
    async def pay() -> None:
        try:
            await first("a")
        except TimeoutError:
            await second("b")

    current.errors["a"] = [TimeoutError()]
    await log.run(task(pay))
    assert (current.requests, len(await log.list_runs())) == ({"a": 2}, 1)


# --- Time limits around a call ------------------------------------------------------------------------------


@effect(key="slow", ignore="expire")
async def hangs_once(expire: Callable[[], object]) -> None:
    current.request("slow")
    if current.requests["slow"] == 1:
        expire()
        await asyncio.sleep(0.2)
        raise ConnectionResetError


async def by_timeout(around: Callable[[Any], Awaitable[object]]) -> None:
    async with asyncio.timeout(None) as limit:
        await around(hangs_once(lambda: limit.reschedule(0)))


async def by_anyio() -> None:
    with anyio.fail_after(None) as scope:
        await hangs_once(lambda: setattr(scope, "deadline", anyio.current_time()))


LIMITS = {
    "timeout": lambda: by_timeout(lambda call: call),
    "gather": lambda: by_timeout(asyncio.gather),
    "shield": lambda: by_timeout(asyncio.shield),
    "anyio": by_anyio,
}


@pytest.mark.parametrize("in_a_branch", [False, True])
@pytest.mark.parametrize("limit", LIMITS)
async def test_a_time_limit_around_a_call_starts_no_fallback(
    log: EffectLog, limit: str, in_a_branch: bool
) -> None:
    async def pay() -> None:
        try:
            await LIMITS[limit]()
        except TimeoutError:
            await send_async("b")

    async def beside() -> None:
        await asyncio.gather(pay())

    asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # ``shield`` reports the late error.
    await log.run(task(beside if in_a_branch else pay))
    assert current.requests == {"slow": 2}


@allows("caught-doubt")
@pytest.mark.parametrize("limit", ["timeout", "gather"])
async def test_a_time_limit_that_the_task_has_gone_on_from_is_replayed(log: EffectLog, limit: str) -> None:
    async def sell() -> None:
        with suppress(TimeoutError):
            await LIMITS[limit]()
        await send_async("ship")
        current.interrupt()

    await log.run(task(sell))
    assert current.requests == {"slow": 1, "ship": 1}


async def test_a_branchs_own_timeout_is_not_about_its_siblings_request(log: EffectLog) -> None:
    sent, done = asyncio.Event(), asyncio.Event()

    @effect(key="slow", name="handlers.sibling")
    async def slow() -> None:
        sent.set()
        await done.wait()

    async def branch() -> None:
        await sent.wait()
        try:
            raise TimeoutError
        except TimeoutError:
            await send_async("b")
        done.set()

    async def both() -> None:
        await asyncio.gather(branch(), slow())

    await log.run(task(both, ONCE))
    assert current.applied == ["b"]


# --- The last attempt ---------------------------------------------------------------------------------------


async def test_a_run_whose_attempts_are_used_up_is_held_until_the_doubt_is_resolved(log: EffectLog) -> None:
    current.errors["a"] = [TimeoutError() for _ in range(3)]
    with pytest.raises(RunHeld, match="raised TimeoutError and is in doubt") as held:
        await log.run(pays := task(falls_back(), key="order"))
    await log.resolve(held.value.run_id, "send:a", Applied("found"), by="Ada")
    assert (await log.run(pays), current.requests) == ("found", {"a": 3})


async def test_under_fail_the_last_attempt_fails_the_run(log: EffectLog) -> None:
    current.errors["a"] = [TimeoutError()]
    with pytest.raises(RunFailed, match="TimeoutError"):
        await log.run(task(falls_back(), ONCE, on_divergence="fail"))
    assert current.requests == {"a": 1}


async def test_an_alert_in_the_handler_is_sent_and_the_effect_is_tried_again(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        try:
            send("a")
        except TimeoutError:
            alert()
            raise

    providers.errors["a"] = [TimeoutError()]
    await log.run(task(pay))
    assert providers.applied == ["alert", "a"]
