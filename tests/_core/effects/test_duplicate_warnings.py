"""Danger: code that bypasses an effect's policy pays twice, and nothing says so beforehand."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import linecache
import warnings
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anyio
import backoff
import pytest
import stamina
import tenacity
from support.allowed_warnings import take_unraised

from effectlog import (
    EffectLog,
    EffectLogWarning,
    Retry,
    RunHeld,
    Unknown,
    current_attempt,
    durable_task,
    effect,
)
from effectlog.destinations import SMTP, STRIPE

ONCE = Retry(max_attempts=1)
sent: list[str] = []


@pytest.fixture
def caught() -> Iterator[list[warnings.WarningMessage]]:
    sent.clear()
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", EffectLogWarning)
        yield found


def line_of(warning: warnings.WarningMessage) -> str:
    assert warning.filename == __file__
    return linecache.getline(warning.filename, warning.lineno).strip()


def find(*_: object) -> Unknown:
    return Unknown()


OPTIONS: dict[str, dict[str, Any]] = {
    "no policy": {"own_key": True},
    "hold": {"in_doubt": "hold"},
    "look-up": {"in_doubt": find},
    "stripe": {"destination": STRIPE, "own_key": True},
    "smtp": {"destination": SMTP, "in_doubt": "resend"},
    "hold at stripe": {"destination": STRIPE, "in_doubt": "hold", "own_key": True},
    "hold at smtp": {"destination": SMTP, "in_doubt": "hold"},
}

# --- an effect inside another -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("inside", "around", "ignored"),
    [
        ("hold", "no policy", "policy 'hold'"),
        ("look-up", "stripe", "policy 'look-up'"),
        ("stripe", "no policy", "contract stripe/v1"),
        ("stripe", "smtp", "contract stripe/v1"),
        ("no policy", "no policy", None),
        ("hold", "hold", None),
        ("stripe", "look-up", None),
        ("stripe", "stripe", None),
    ],
)
async def test_an_effect_that_loses_its_policy_inside_another_warns_once(
    log: EffectLog, caught: list[warnings.WarningMessage], inside: str, around: str, ignored: str | None
) -> None:
    @effect(key="inner", name=f"{inside} in {around}", **OPTIONS[inside])
    def inner() -> None:
        sent.append("inner")

    @effect(key="outer", name=f"{around} around {inside}", **OPTIONS[around])
    def outer() -> None:
        inner()

    task = durable_task(name=f"nests {inside} in {around}")(lambda: outer())  # noqa: PLW0108 - no effect
    outer()  # Outside a task nothing is resent.
    assert not caught
    for _ in range(2):
        await log.run(task)
    assert len(sent) == 3
    assert [line_of(warning) for warning in caught] == ["inner()"] * bool(ignored)
    assert all(f"its {ignored} is ignored" in str(warning.message) for warning in caught)


# --- a retry decorator inside an effect ---------------------------------------------------------------------


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda: function())  # noqa: PLW0108 - a wrapper of the user's


RETRIES: dict[str, Callable[[Any], Any]] = {
    "tenacity": tenacity.retry(stop=tenacity.stop_after_attempt(3)),
    "stamina": stamina.retry(on=OSError),
    "backoff": backoff.on_exception(backoff.expo, OSError),
}


def plain() -> None:
    pass


async def awaited() -> None:
    pass


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Of backoff.
@pytest.mark.parametrize("function", [plain, awaited])
@pytest.mark.parametrize("library", RETRIES)
@pytest.mark.parametrize("options", OPTIONS)
def test_a_retry_decorator_below_hold_or_a_look_up_warns_at_the_declaration(
    caught: list[warnings.WarningMessage], options: str, library: str, function: Any
) -> None:
    retried = RETRIES[library](function)
    declare = effect(key="pay", name=f"{options}, {library}, {function.__name__}", **OPTIONS[options])
    declare(retried)
    warns = options in ("hold", "look-up", "hold at smtp")
    assert [line_of(warning) for warning in caught] == ["declare(retried)"] * warns
    assert all(f"retry decorator of {library}" in str(warning.message) for warning in caught)


def test_a_retry_decorator_is_detected_beneath_another_decorator_or_a_partial() -> None:
    effect(key="pay", name="only logged", in_doubt="hold")(logged(plain))
    for wrap in (logged, functools.partial):
        with pytest.warns(EffectLogWarning, match="retry decorator of tenacity"):
            effect(key="pay", name=wrap.__name__, in_doubt="hold")(wrap(RETRIES["tenacity"](plain)))


# --- a fallback in the handler of a doubt -------------------------------------------------------------------


class PaymentError(Exception):
    pass


@effect(key="wire:{how}", in_doubt="hold", not_applied=ConnectionRefusedError, final=ValueError)
async def wire(how: str) -> None:
    sent.append(how)
    if how == "hangs":
        await answered[-1].wait()
    if error := {"lost": ConnectionResetError, "refused": ConnectionRefusedError, "no": ValueError}.get(how):
        raise error


@effect(key="resent")
async def resent() -> None:
    raise ConnectionResetError


@effect(key="card:{number}")
async def card(number: int = 0) -> None:
    sent.append("card")


@effect(key="alert", after_doubt=True)
async def alert() -> None:
    pass


answered: list[asyncio.Event] = []


async def wrapped() -> None:
    try:
        await wire("lost")
    except OSError:
        raise PaymentError from None


async def in_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(wire("lost"))


async def timed_out(call: Callable[[], Awaitable[object]]) -> None:
    async def expire() -> None:
        while "hangs" not in sent:
            await asyncio.sleep(0)
        limit.reschedule(0)

    async with asyncio.timeout(None) as limit:
        timer = asyncio.ensure_future(expire())
        try:
            await call()
        finally:
            timer.cancel()


async def by_anyio() -> None:
    with anyio.fail_after(None) as scope:

        async def expire() -> None:
            while "hangs" not in sent:
                await asyncio.sleep(0)
            scope.deadline = anyio.current_time()

        timer = asyncio.ensure_future(expire())
        await wire("hangs")
    await timer


DOUBTS: dict[str, Callable[[], Awaitable[object]]] = {
    "its error": lambda: wire("lost"),
    "a wrapped error": wrapped,
    "an exception group": in_group,
    "a timeout": lambda: timed_out(lambda: wire("hangs")),
    "a timeout of gather": lambda: timed_out(lambda: asyncio.gather(wire("hangs"))),
    "a timeout of shield": lambda: timed_out(lambda: asyncio.shield(wire("hangs"))),
    "a timeout of anyio": by_anyio,
}
NO_DOUBTS = {"not applied": lambda: wire("refused"), "final": lambda: wire("no"), "resend": resent}


@durable_task(retry=ONCE)
async def falls_back(first: str) -> None:
    try:
        await (DOUBTS | NO_DOUBTS).get(first, lambda: timed_out(answered[-1].wait))()
    except Exception:
        await alert()
        await card(1)
        await card(2)
    answered[-1].set()


async def execute(log: EffectLog, task: Any, *args: Any) -> None:
    answered.append(asyncio.Event())
    with contextlib.suppress(RunHeld):
        await log.run(task, *args)


@pytest.mark.parametrize("first", DOUBTS | NO_DOUBTS)
async def test_a_fallback_for_an_effect_in_doubt_is_sent_and_warns_once(
    log: EffectLog, caught: list[warnings.WarningMessage], first: str
) -> None:
    await execute(log, falls_back, first)
    assert sent.count("card") == 2
    if first == "resend":  # This policy holds no run, so the task is warned of its doubt as it returns.
        assert "is in doubt after an error" in str(caught.pop().message)
    assert [line_of(warning) for warning in caught] == ["await card(1)"] * (first in DOUBTS)
    assert all("after_doubt=True" in str(warning.message) for warning in caught)


@effect(key="cheque")
def cheque() -> None:
    sent.append("cheque")


@durable_task(retry=ONCE)
async def falls_back_elsewhere(where: str) -> None:
    async def helper() -> None:
        cheque()

    try:
        await wire("lost")
    except OSError:
        await (asyncio.to_thread(cheque) if where == "thread" else asyncio.gather(helper()))


@durable_task(retry=ONCE)
def falls_back_in_a_pool(_: str) -> None:
    try:
        asyncio.run(wire("lost"))
    except OSError:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(current_attempt().bind(cheque)).result()


@pytest.mark.parametrize("where", ["thread", "task", "pool"])
async def test_a_fallback_on_another_thread_or_task_warns_too(
    log: EffectLog, caught: list[warnings.WarningMessage], where: str
) -> None:
    await execute(log, falls_back_in_a_pool if where == "pool" else falls_back_elsewhere, where)
    assert sent == ["lost", "cheque"]
    assert [line_of(warning) for warning in caught] == ['@effect(key="cheque")']


@durable_task(retry=ONCE)
async def falls_back_in_a_tool(*, related: bool) -> None:
    async def tool() -> None:
        await falls_back("a timeout of shield" if related else "a timeout of its own")

    async def waits() -> None:
        await wire("hangs")

    await asyncio.gather(tool(), *([] if related else [waits()]))


@pytest.mark.parametrize("related", [True, False])
async def test_a_fallback_in_a_branch_warns_only_if_its_timeout_left_the_doubt(
    log: EffectLog, caught: list[warnings.WarningMessage], related: bool
) -> None:
    answered.append(asyncio.Event())
    await log.run(falls_back_in_a_tool, related=related)
    assert (sent.count("card"), len(caught)) == (2, related)


async def test_the_fallback_warning_does_not_raise_into_the_body(
    log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    sent.clear()
    await execute(log, falls_back, "its error")
    assert sent == ["lost", "card", "card"]
    assert caplog.text.count("starts in the 'except' block") == 1
    assert take_unraised() == ["fallback-in-doubt"]


@durable_task(retry=ONCE)
async def goes_on(first: str) -> None:
    with contextlib.suppress(OSError):
        try:
            await DOUBTS[first]()
        finally:
            await card(1)  # It would run after a success too.
    await card(2)  # The next item of a loop.
    try:
        raise TimeoutError
    except TimeoutError:
        await card(3)  # The handler of another error.


@pytest.mark.parametrize("first", ["its error", "a timeout"])
async def test_an_effect_outside_a_doubts_except_block_gets_no_fallback_warning(
    log: EffectLog, caught: list[warnings.WarningMessage], first: str
) -> None:
    await execute(log, goes_on, first)
    assert sent.count("card") == 3
    assert not caught
