"""Danger: code that bypasses an effect's policy pays twice, and nothing says so beforehand."""

from __future__ import annotations

import functools
import linecache
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import backoff
import pytest
import stamina
import tenacity

from effectlog import (
    EffectLog,
    EffectLogWarning,
    Retry,
    Unknown,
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
