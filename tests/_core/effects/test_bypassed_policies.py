"""Danger: code that bypasses an effect's policy pays twice, and nothing stops it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import backoff
import pytest
import stamina
import tenacity
from support.allowed_warnings import allows

from effectlog import (
    ConfigurationError,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    Unknown,
    durable_task,
    effect,
)
from effectlog.destinations import SMTP, STRIPE


def find(*_: object) -> Unknown:
    return Unknown()


OPTIONS: dict[str, dict[str, Any]] = {
    "no policy": {},
    "own key": {"own_key": True},
    "hold": {"in_doubt": "hold"},
    "look-up": {"in_doubt": find},
    "stripe": {"destination": STRIPE, "own_key": True},
    "smtp": {"destination": SMTP, "in_doubt": "resend"},
    "hold at stripe": {"destination": STRIPE, "in_doubt": "hold", "own_key": True},
    "hold at smtp": {"destination": SMTP, "in_doubt": "hold"},
}

# --- an effect inside another -------------------------------------------------------------------------------


@allows("no-key", "outside-task")
@pytest.mark.parametrize(
    ("inside", "around", "refused"),
    [
        ("hold", "no policy", True),
        ("hold", "own key", True),
        ("look-up", "stripe", True),
        ("stripe", "no policy", True),
        ("stripe", "smtp", True),
        ("no policy", "no policy", False),
        ("hold", "hold", False),
        ("stripe", "look-up", False),
        ("stripe", "stripe", False),
    ],
)
async def test_an_effect_that_would_lose_its_policy_inside_another_is_not_sent(
    log: EffectLog, inside: str, around: str, refused: bool
) -> None:
    @effect(key="inner", name=f"{inside} in {around}", **OPTIONS[inside])
    def inner() -> None:
        sent.append("inner")

    def swallowing() -> None:
        with suppress(Exception):
            inner()

    sent, name = [], f"{around} around {inside}"
    outer = effect(key="outer", name=name, **OPTIONS[around])(swallowing)
    task = durable_task(name=f"nests {inside} in {around}", key="one")(lambda: outer())  # noqa: PLW0108 - no effect
    outer()  # Outside a task nothing is resent.
    if refused:
        with pytest.raises(RunHeld) as held:
            await log.run(task)
        assert f'declare in_doubt="hold" for {name}. Then resolve' in "".join(held.value.__notes__)
        assert len(sent) == 1
        outer = effect(key="outer", name=name, **OPTIONS[around] | {"in_doubt": "hold"})(swallowing)
        await log.resolve(held.value.run_id, "outer", NotApplied(), by="Ada")
    await log.run(task)
    assert len(sent) == 2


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
def test_a_retry_decorator_is_refused_unless_the_effect_allows_resends(
    options: str, library: str, function: Any
) -> None:
    declare = effect(key="pay", name=f"{options}, {library}, {function.__name__}", **OPTIONS[options])
    if options in ("no policy", "hold", "look-up", "hold at smtp"):
        with pytest.raises(ConfigurationError, match=f"retry decorator of {library}") as refused:
            declare(RETRIES[library](function))
        assert ('in_doubt="resend"' in str(refused.value)) == (options == "no policy")
    else:
        assert declare(RETRIES[library](function)).__name__ == function.__name__


async def test_what_replaces_the_retry_decorator_retries_only_refusals(log: EffectLog) -> None:
    @durable_task(name="obeys the refusal of a retry decorator")
    @effect(key="pay", retry=Retry(delay=0), not_applied=ConnectionRefusedError)
    def pay() -> None:
        raise errors.pop(0)

    errors = [ConnectionRefusedError, TimeoutError, AssertionError]
    with pytest.raises(RunFailed, match="TimeoutError"):
        await log.run(pay)
    assert errors == [AssertionError]


def test_a_retry_decorator_is_detected_beneath_another_decorator_or_a_partial() -> None:
    effect(key="pay", name="only logged", in_doubt="hold")(logged(plain))
    for wrap in (logged, functools.partial):
        with pytest.raises(ConfigurationError, match="retry decorator of tenacity"):
            effect(key="pay", name=wrap.__name__, in_doubt="hold")(wrap(RETRIES["tenacity"](plain)))
