"""Warns of an effect that sends no idempotency key, although its contract or its resend needs one."""

from __future__ import annotations

from effectlog._base.model import Policy
from effectlog._base.user_warnings import is_first_in_process, warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.context import Request
from effectlog._core.effects.call_state import CallState
from effectlog._core.providers import how_to_send_key, is_mocked, supplies_keys, used_sdk

_ever_keyed: dict[str, bool] = {}
"""Whether an effect's function has used a key in any call that has ended in this process, by name."""


def check_return(state: CallState, request: Request, *, resent: bool) -> None:
    """Note whether a function that returned has used a key. Warn if it needed one."""
    name, contract, keyed = state.spec.name, state.spec.destination, request.keyed or is_mocked(request)
    _ever_keyed[name] = keyed or _ever_keyed.get(name, False)
    if keyed:
        return
    _check_adapter(state, request)
    if contract is not None and contract.deduplicates:
        cure = "Send operation_id() as the idempotency key; a thread needs current_attempt().bind(...)"
        problem = f"returned without reading its operation id, so {contract.name} can't recognise a resend"
        _warn_once(state, f"{problem}. {how_to_send_key(contract, cure)}")
    elif resent:
        _warn_of_duplicate(state)


def _check_adapter(state: CallState, request: Request) -> None:
    """Warn if an effect that is to be resent has written through an adapter that knew no header."""
    spec = state.spec
    unkeyed = request.posted and not request.keyed and not used_sdk(request)
    if unkeyed and spec.destination is None and spec.declared_doubt and spec.policy is Policy.RESEND:
        _warn_once(
            state,
            "has no destination=, so its client's adapter sent no idempotency key. Declare "
            "destination=Destination(NAME, key_field=HEADER), or on_repeat='ignores' in it to accept duplicates",
        )


def check_error(state: CallState, request: Request, *, resent: bool) -> None:
    """Note whether a function that raised has used a key. Warn if this was a resend without one."""
    if supplies_keys(state.spec.destination) or state.spec.transactional:
        return  # The function may have raised before the SDK got its key, or it needs none.
    _check_adapter(state, request)
    _ever_keyed[state.spec.name] = request.keyed or _ever_keyed.get(state.spec.name, False)
    if resent:
        check_resend(state)
    elif not request.keyed:
        state.attempt.errors.unkeyed[state.call.key] = state


def check_next_attempt(attempt: Attempt) -> None:
    """Warn as an attempt ends that another will follow, because another process may make the resend."""
    for key, state in list(attempt.errors.unkeyed.items()):
        if state.effect is not None and state.effect.unsettled and key not in attempt.errors.not_resent:
            check_resend(state)


def check_resend(state: CallState) -> None:
    """Warn already before a resend, which may never return, if earlier calls show that it has no key."""
    if _ever_keyed.get(state.spec.name) is False:
        _warn_of_duplicate(state)


def _warn_of_duplicate(state: CallState) -> None:
    if not state.spec.declared_doubt and not state.spec.transactional:
        _warn_once(
            state,
            f"is in doubt in run {state.attempt.run_id}, and its function doesn't read its operation id, so a "
            "resend may be a duplicate. Send operation_id() as the idempotency key, or declare "
            "in_doubt='hold' with not_applied=, a look-up, or in_doubt='resend' to accept duplicates",
        )


def _warn_once(state: CallState, what: str) -> None:
    spec, function = state.spec, state.call.function
    if not spec.own_key and is_first_in_process("no-key", spec.name):
        message = f"effect {spec.name} {what}. If it sends a stable key of its own, declare own_key=True"
        warn("no-key", message, getattr(function, "__func__", function), **state.extra)
