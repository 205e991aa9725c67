"""Notes in an effect's record that Stripe's SDK was given keys, because only equal keys are deduplicated."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import TYPE_CHECKING

from effectlog._base.contract import Destination
from effectlog._base.model import Policy
from effectlog._core.decorators.spec import EffectSpec
from effectlog._core.providers.stripe_mocks import HOW_TO_MOCK
from effectlog._core.providers.stripe_sdk import Traffic, is_stripe, patch_on_import, patch_sdk

if TYPE_CHECKING:  # ``effectlog.clients.stripe`` doesn't load the store.
    from effectlog.store.rows import EffectRow

_NOTE = "keys_per_account_in"
"""A field of the stored contract: the last attempt to start a request, if all open requests got keys.

If it is missing, or isn't the effect's attempt, an open request may have carried a random key.
"""
_ONE_COUNT_NOTE = "keys_supplied_in"
"""The same field for keys that count requests across accounts. An effect that has it keeps that count."""


def _were_supplied(effect: EffectRow) -> bool:
    """Whether Stripe's SDK was given derived keys in each of the effect's open requests."""
    return bool(json.loads(effect.destination or "{}").get(_note_of(effect)) == effect.attempt)


def _note_of(effect: EffectRow | None) -> str:
    """Also without a doubt, because a stored *not applied* may have followed a successful write."""
    return _ONE_COUNT_NOTE if effect and _ONE_COUNT_NOTE in json.loads(effect.destination or "{}") else _NOTE


def prepare(
    spec: EffectSpec, effect: EffectRow | None, attempt: int
) -> tuple[dict[type, object], str | None]:
    """Prepare the SDK for a request. Return ``Request.of_providers``, and any contract to store with it."""
    supplies = patch_sdk()  # Under any contract, so that a key of the caller's own is seen.
    if not supplies or not is_stripe(spec.destination):
        return {}, None
    patch_on_import()  # The function itself may be the first to import the SDK.
    earlier, note = effect if effect is not None and effect.open_requests else None, _note_of(effect)
    traffic = Traffic(
        follows_unkeyed=earlier is not None and not _were_supplied(earlier),
        one_count=note == _ONE_COUNT_NOTE,
        follows_doubt=earlier is not None,
    )
    contract = spec.destination_json if earlier is None else earlier.destination
    return {Traffic: traffic}, None if traffic.follows_unkeyed else _with_note(contract, note, attempt)


def danger_of_resend(effect: EffectRow, contract: Destination) -> str:
    """Return why the destination might not recognise a resend although its contract says so, or ""."""
    if effect.policy is Policy.HOLD and is_stripe(contract) and not _were_supplied(effect):
        return "an earlier request may have carried a random key of Stripe's SDK"
    return ""


def how_to_send_key(contract: Destination, usually: str) -> str:
    """Return the advice for a function that has sent no key, given the advice for any destination."""
    if is_stripe(contract) and not patch_sdk():
        return "effectlog can't supply keys to this release of Stripe's SDK: pass request_options()"
    return f"{HOW_TO_MOCK}. {usually}" if is_stripe(contract) else usually


@lru_cache
def _with_note(contract: str, note: str, attempt: int) -> str:
    return json.dumps(json.loads(contract) | {note: attempt})
