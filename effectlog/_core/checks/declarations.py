"""Warns of an effect whose declaration doesn't protect it as its author would expect."""

from __future__ import annotations

import inspect
from datetime import timedelta
from functools import partial
from typing import Any

from effectlog._base.contract import Idempotent
from effectlog._base.model import Policy
from effectlog._base.retry import Retry
from effectlog._base.user_warnings import is_first_in_process, warn, warn_caller
from effectlog._core.context import Request
from effectlog._core.decorators.spec import EffectSpec

_RETRY_LIBRARIES = ("tenacity", "stamina", "backoff")


def check_effect(effect: EffectSpec, function: Any) -> None:
    if problem := past_horizon(effect, effect.retry, f"effect {effect.name}"):
        warn_caller("retry-past-horizon", problem)
    is_safe = effect.policy is Policy.RESEND or (effect.destination and effect.destination.deduplicates)
    if not is_safe and (library := _retry_library(function)):
        warn_caller(
            "retry-decorator",
            f"effect {effect.name} wraps a retry decorator of {library}, which bypasses the policy "
            f"{effect.policy.value!r}. Remove that decorator, and declare retry=Retry(...) with not_applied=",
        )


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


def _retry_library(function: Any) -> str:
    found = inspect.unwrap(function, stop=_package_of)
    return _retry_library(found.func) if isinstance(found, partial) else _package_of(found)


def _package_of(function: Any) -> str:
    # ``functools.wraps`` overwrites a wrapper's ``__module__``, but not its globals.
    package = str(getattr(function, "__globals__", {}).get("__name__", "")).partition(".")[0]
    return package if package in _RETRY_LIBRARIES else ""


def check_nested(inner: EffectSpec, request: Request) -> None:
    """Warn if ``inner`` is called inside an effect that may be resent without the protection it declares."""
    outer, attempt, contract = request.spec, request.attempt, inner.destination
    if outer is None or attempt is None:
        return
    if outer.advice_for_nested:
        if is_first_in_process("nested-effect", inner.name):
            problem = f"effect {inner.name} has no key and no record inside {outer.name}"
            warn("nested-effect", f"{problem}; {outer.advice_for_nested}", run_id=attempt.run_id)
        return
    may_repeat = inner.policy is Policy.RESEND and (contract is None or isinstance(contract, Idempotent))
    if outer.policy is not Policy.RESEND or may_repeat:
        return
    shares_keys = contract and outer.destination and contract.shares_keys_with(outer.destination)
    if not shares_keys and attempt.runtime.is_first("nested-effect", inner.name, outer.name):
        declared = f"policy {inner.policy.value!r}"
        if inner.policy is Policy.RESEND and contract is not None:
            declared = f"contract {contract.name}"
        warn(
            "nested-effect",
            f"effect {inner.name} is called inside effect {outer.name} (run {attempt.run_id}), so its {declared} "
            f"is ignored. Call it from the task, or remove @effect from {outer.name}, or declare "
            "in_doubt='hold' there",
            run_id=attempt.run_id,
        )
