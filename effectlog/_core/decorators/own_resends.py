"""Refuses code that would resend an effect against its policy: a retry decorator, or an outer effect."""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from effectlog._base.contract import Idempotent
from effectlog._base.model import Policy
from effectlog._core.context import Request
from effectlog._core.decorators.spec import EffectSpec
from effectlog.errors import ConfigurationError, EffectConflict

_RETRY_LIBRARIES = ("tenacity", "stamina", "backoff")


def refuse_retry_decorator(effect: EffectSpec, function: Any) -> None:
    """Raise ConfigurationError if the function retries by itself, and the effect allows no such resend."""
    allows_resends = effect.policy is Policy.RESEND and not effect.needs_key
    is_safe = allows_resends or (effect.destination and effect.destination.deduplicates)
    if not is_safe and (library := _retry_library(function)):
        or_allow = '. If the function sends a key, or a copy is harmless, declare in_doubt="resend" instead'
        raise ConfigurationError(
            f"effect {effect.name} wraps a retry decorator of {library}, which would repeat a request that may "
            "have been applied. Remove that decorator, and declare retry=Retry(...) with not_applied="
            f"{or_allow if effect.needs_key else ''}"
        )


def _retry_library(function: Any) -> str:
    found = inspect.unwrap(function, stop=_package_of)
    return _retry_library(found.func) if isinstance(found, partial) else _package_of(found)


def _package_of(function: Any) -> str:
    # ``functools.wraps`` overwrites a wrapper's ``__module__``, but not its globals.
    package = str(getattr(function, "__globals__", {}).get("__name__", "")).partition(".")[0]
    return package if package in _RETRY_LIBRARIES else ""


def refuse_nested(inner: EffectSpec, request: Request) -> None:
    """Refuse ``inner`` inside an effect that may be resent without the protection that ``inner`` declares."""
    outer, attempt, contract = request.spec, request.attempt, inner.destination
    if outer is None or attempt is None:
        return
    may_repeat = inner.policy is Policy.RESEND and (contract is None or isinstance(contract, Idempotent))
    shares_keys = contract and outer.destination and contract.shares_keys_with(outer.destination)
    if outer.policy is Policy.RESEND and not (may_repeat or shares_keys):
        cure = outer.advice_for_nested or f'declare in_doubt="hold" for {outer.name}'
        # The outer function may have sent something, and may catch this error. So its run is held.
        request.refused = request.refused or EffectConflict(
            f"effect {inner.name} was not sent, because it has no record inside {outer.name}, whose resend would "
            f"repeat it; {cure}. Then resolve this doubt as not applied, unless {outer.name} has sent something",
            run_id=attempt.run_id,
            effect_key=request.key,
            parameters=[],
        )
        raise request.refused
