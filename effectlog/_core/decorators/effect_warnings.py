"""Warns of an effect whose declaration doesn't protect it as its author would expect."""

from __future__ import annotations

from datetime import timedelta

from effectlog._base.model import Policy
from effectlog._base.retry import Retry
from effectlog._base.user_warnings import is_first_in_process, warn, warn_caller
from effectlog._core.context import Request
from effectlog._core.decorators.spec import EffectSpec


def check_effect(effect: EffectSpec) -> None:
    if problem := past_horizon(effect, effect.retry, f"effect {effect.name}"):
        warn_caller("retry-past-horizon", problem)


def past_horizon(effect: EffectSpec, retry: Retry | None, who: str) -> str:
    """Describe the problem if these retries can outlast the effect's send horizon. Otherwise return ""."""
    destination = effect.destination
    horizon = destination.send_horizon() if destination else None
    if destination is None or horizon is None or retry is None or effect.policy is not Policy.RESEND:
        return ""
    if (longest := retry.longest_wait()) <= horizon.total_seconds():
        return ""
    return (
        f"{who} may retry for {timedelta(seconds=round(longest))}, but resending to {destination.name} is "
        f"safe for {horizon} only. Retry sooner or less often, or give effect {effect.name} a look-up"
    )


def check_nested(inner: EffectSpec, request: Request) -> None:
    """Warn if ``inner`` is called inside an agent's tool, whose author may expect it to have a record."""
    outer, attempt = request.spec, request.attempt
    if attempt is not None and outer.advice_for_nested and is_first_in_process("nested-effect", inner.name):
        problem = f"effect {inner.name} has no key and no record inside {outer.name}"
        warn("nested-effect", f"{problem}; {outer.advice_for_nested}", run_id=attempt.run_id)
