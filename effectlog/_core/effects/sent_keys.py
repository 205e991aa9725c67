"""Notes which requests get stable keys from effectlog, and warns about functions that send no key.

A contract deduplicates only requests that carry the same key. The warnings never stop a request.
"""

from __future__ import annotations

import json
from functools import lru_cache

from effectlog._base.model import Policy
from effectlog._base.user_warnings import is_first_in_process, warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.clients.stripe_mocks import HOW_TO_MOCK, is_mocked
from effectlog._core.clients.stripe_sdk import is_stripe, patch_on_import, patch_sdk
from effectlog._core.context import Request
from effectlog._core.effects.call_state import CallState
from effectlog.store.rows import EffectRow

_NOTE = "keys_per_account_in"
"""A field of the stored contract: the last attempt to start a request, if all open requests got keys.

Earlier builds ignore the field. When 0.1 resends, the field no longer matches the effect's attempt. 0.2
misses its own field, and so holds the run instead of resending under other keys.
"""
_ONE_COUNT_NOTE = "keys_supplied_in"
"""The same field of 0.2, which counted requests across accounts. An effect that has it keeps that count."""
_OWN_KEY = "If it sends a stable key of its own, declare own_key=True"
_ever_keyed: dict[str, bool] = {}
"""Whether an effect's function has used a key in any call that has ended in this process, by name."""


def keys_were_supplied(effect: EffectRow) -> bool:
    """Whether Stripe's SDK was given derived keys in each of the effect's open requests."""
    return bool(json.loads(effect.destination or "{}").get(_note_of(effect)) == effect.attempt)


def _note_of(effect: EffectRow | None) -> str:
    """Also without a doubt, because 0.2 recorded a refusal after a successful write as not applied."""
    return _ONE_COUNT_NOTE if effect and _ONE_COUNT_NOTE in json.loads(effect.destination or "{}") else _NOTE


def noted_contract(state: CallState, effect: EffectRow | None) -> str | None:
    """Prepare Stripe's SDK for a request. Return the contract to store, or None if it gets no note."""
    supplies = patch_sdk()  # Under any contract, so that a key of the caller's own is seen.
    if not supplies or not is_stripe(state.spec.destination):
        return state.call.noted_contract
    patch_on_import()  # The function itself may be the first to import the SDK.
    earlier = effect if effect is not None and effect.open_requests else None
    state.follows_unkeyed = earlier is not None and not keys_were_supplied(earlier)
    state.one_count = (note := _note_of(effect)) == _ONE_COUNT_NOTE
    if state.follows_unkeyed:
        return None
    contract = state.spec.destination_json if earlier is None else earlier.destination
    return _with_note(contract, note, state.attempt.fence.attempt)


@lru_cache
def _with_note(contract: str, note: str, attempt: int) -> str:
    return json.dumps(json.loads(contract) | {note: attempt})


def check_return(state: CallState, request: Request, *, resent: bool) -> None:
    """Warn if a function has returned without a key, although its contract or its resend needed one."""
    name, contract, keyed = state.spec.name, state.spec.destination, request.keyed or is_mocked(request)
    _ever_keyed[name] = keyed or _ever_keyed.get(name, False)
    if keyed:
        return
    _check_adapter(state, request)
    if contract is not None and contract.deduplicates:
        cure = "Send operation_id() as the idempotency key"
        if is_stripe(contract) and not patch_sdk():
            cure = "effectlog can't supply keys to this release of Stripe's SDK: pass request_options()"
        elif is_stripe(contract):
            cure = f"{HOW_TO_MOCK}. {cure}"
        _warn_once(
            state,
            f"returned without reading its operation id, so {contract.name} can't recognise a resend and "
            f"would apply it twice. {cure}; a thread needs current_attempt().bind(...). {_OWN_KEY}",
        )
    elif resent:
        _warn_of_duplicate(state)


def _check_adapter(state: CallState, request: Request) -> None:
    """Warn if an effect that is to be resent has written through an adapter that knew no header."""
    spec = state.spec
    unkeyed = request.posted and not request.keyed and not request.to_stripe
    if unkeyed and spec.destination is None and spec.declared_doubt and spec.policy is Policy.RESEND:
        _warn_once(
            state,
            "has no destination=, so its client's adapter sent no idempotency key, and a resend may be a "
            "duplicate. Declare destination=Destination(NAME, key_field=HEADER), or on_repeat='ignores' in "
            f"it to accept duplicates. {_OWN_KEY}",
        )


def check_error(state: CallState, request: Request, *, resent: bool) -> None:
    """Note whether a function that raised has used a key. Warn if this was a resend without one."""
    if is_stripe(state.spec.destination):
        return  # The function may have raised before the SDK got its key.
    _check_adapter(state, request)
    _ever_keyed[state.spec.name] = request.keyed or _ever_keyed.get(state.spec.name, False)
    if resent:
        check_resend(state)
    elif not request.keyed:
        state.attempt.errors.unkeyed[state.call.key] = state


def check_next_attempt(attempt: Attempt) -> None:
    """Warn as an attempt ends that another will follow, because another process may make the resend."""
    for state in list(attempt.errors.unkeyed.values()):
        if state.effect is not None and state.effect.unsettled:
            check_resend(state)


def check_resend(state: CallState) -> None:
    """Warn already before a resend, which may never return, if earlier calls show that it has no key."""
    if _ever_keyed.get(state.spec.name) is False:
        _warn_of_duplicate(state)


def _warn_of_duplicate(state: CallState) -> None:
    if not state.spec.declared_doubt and not state.spec.transactional:
        _warn_once(
            state,
            f"is in doubt in run {state.attempt.run_id}, and its function doesn't read its "
            "operation id, so a resend may be a duplicate. Send operation_id() as the idempotency key, or "
            f"declare in_doubt='hold', a look-up, or in_doubt='resend' to accept duplicates. "
            f"Name errors that prove a failure in not_applied=. {_OWN_KEY}",
        )


def _warn_once(state: CallState, what: str) -> None:
    spec, function = state.spec, state.call.function
    if not spec.own_key and is_first_in_process("no key", spec.name):
        warn(f"effect {spec.name} {what}", getattr(function, "__func__", function), **state.extra)
