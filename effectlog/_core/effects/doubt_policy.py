"""Decides, without I/O, whether to resend, wait for, look up or hold an effect in doubt.

The contract overrides the declared policy. Nothing is resent past the send horizon, or before an earlier
owner's request has had time to settle. A "not found" look-up is ignored while a request may still arrive.
In a patient task, the resends that may be copies are few, and are spread out.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import lru_cache

from msgspec import Struct

from effectlog._base.contract import Destination, Unstated
from effectlog._base.model import UNFIT_ANSWER, AttemptOutcome, ErrorInfo, Policy
from effectlog._core.decorators.spec import EffectSpec
from effectlog.clock import Clock
from effectlog.errors import ConfigurationError, DecodingError
from effectlog.store.rows import AttemptRow, EffectRow, RequestClock

DEFAULT_SETTLE = 60.0
"""Seconds before a "not found" look-up is trusted, if no contract states how far the destination may lag."""
_SHORTEST_WAIT = 0.05
_FIRST_WAIT = 0.5
_LONGEST_WAIT = 60.0
_LONGEST_PAUSE = 900.0


class Resend(Struct, frozen=True):
    """Send another request with the same operation id."""


class DecideLater(Struct, frozen=True):
    """Decide again after this many seconds."""

    seconds: float


class Withhold(Struct, frozen=True):
    """Send nothing in this call, because the next copy is due only in this many seconds."""

    seconds: float


class LookUp(Struct, frozen=True):
    """Query the destination for the operation."""


class Hold(Struct, frozen=True):
    """Leave the decision to a person or a program. ``reason`` is shown to operators."""

    reason: str


type Decision = Resend | DecideLater | Withhold | LookUp | Hold


def age(first: RequestClock, clock: Clock) -> float:
    """Return the seconds since the first request, by the wall clock or the boot clock, whichever is more.

    If the wall clock shows a time before the first request, it was set back and can't be trusted. The age is
    then infinite.
    """
    wall = clock.wall() - first.wall
    if wall < 0:
        return float("inf")
    if first.boot_id == clock.identity:
        return max(wall, clock.boot() - first.boot)
    return wall


def past_horizon(effect: EffectRow, destination: Destination | None, clock: Clock) -> bool:
    """Whether the destination may have forgotten the key of the first request."""
    return horizon_left(effect, destination, clock) <= 0


def horizon_left(effect: EffectRow, destination: Destination | None, clock: Clock) -> float:
    """Return the seconds until the destination may forget the first request's key, or infinity if never."""
    horizon = None if destination is None else destination.send_horizon()
    if horizon is None or effect.first_request is None:
        return float("inf")
    return horizon.total_seconds() - age(effect.first_request, clock)


def decide(  # noqa: PLR0911
    effect: EffectRow,
    spec: EffectSpec,
    clock: Clock,
    *,
    settle_left: float,
    copies_after: Sequence[float] | None = None,
) -> Decision:
    """Choose the action for an effect in doubt, following its policy as far as the contract allows.

    ``settle_left`` is the seconds until an earlier owner's request must be visible at the destination.
    ``copies_after`` has the seconds from the first request to each allowed copy, or is None for no limit.
    """
    if effect.policy is Policy.HOLD and effect.error is not None and effect.error.type == UNFIT_ANSWER:
        return Hold(effect.error.message)
    if spec.policy is Policy.HOLD:
        return Hold("its outcome is unknown, so a person must decide")
    if effect.policy is Policy.HOLD:
        return Hold(_why_held(contract_of(effect, spec)))
    if moved := _moved(effect, spec):
        return Hold(moved)
    if spec.policy is Policy.LOOK_UP:
        return LookUp()
    contract = contract_of(effect, spec)
    if effect.policy is Policy.LOOK_UP and contract is not None and contract.after_5xx == "unknown":
        return Hold(_why_held(contract))  # The effect needs a look-up, which the code no longer has.
    if past_horizon(effect, contract, clock):
        return Hold("the destination may have forgotten the key of the first request")
    if (
        copies_after is not None
        and may_copy(effect, spec)
        and (limit := _limit_copies(effect, copies_after, clock))
    ):
        return limit
    if settle_left > 0 and contract is not None:
        return DecideLater(min(settle_left, horizon_left(effect, contract, clock)))
    return Resend()


def may_copy(effect: EffectRow, spec: EffectSpec) -> bool:
    """Whether a resend may apply the effect once more."""
    contract = contract_of(effect, spec)
    return not spec.transactional and (contract is None or not contract.deduplicates)


def search_lag(effect: EffectRow, spec: EffectSpec) -> float:
    """Return the seconds that a look-up may take to find a request. Only declared code can shorten them."""
    contract = contract_of(effect, spec)
    settle = 0.0 if contract is None else contract.settle.total_seconds()
    is_stated = spec.destination is not None and not isinstance(spec.destination.settle, Unstated)
    return settle if is_stated else max(settle, DEFAULT_SETTLE)


def recognises_copy(effect: EffectRow, contract: Destination | None, clock: Clock) -> bool:
    """Whether a resend under the same key is harmless now, whatever became of the earlier requests."""
    keeps_keys = contract is not None and contract.deduplicates and contract.after_5xx == "resend"
    return keeps_keys and not past_horizon(effect, contract, clock)


def _limit_copies(effect: EffectRow, copies_after: Sequence[float], clock: Clock) -> Hold | Withhold | None:
    """Return None if the next copy is due. The count is stored, so no crash or clock can add a copy."""
    unanswered, first = effect.open_requests, effect.first_request
    if unanswered > len(copies_after):
        return Hold(f"{unanswered} requests got no answer, and each may have been applied")
    if first is None:
        return None
    set_back = first.boot_id == clock.identity and clock.wall() < first.wall
    left = copies_after[unanswered - 1] - (clock.boot() - first.boot if set_back else age(first, clock))
    return Withhold(left) if left > 0 else None


def _why_held(contract: Destination | None) -> str:
    if contract is None or contract.after_5xx == "resend":
        return "it was held before and has not been resolved"
    return (
        f"{contract.name} may have returned a 5xx after applying the request, and keeps no key then, so a "
        "resend may cause a second effect; a look-up (in_doubt=) would resolve the doubt"
    )


def contract_of(effect: EffectRow, spec: EffectSpec) -> Destination | None:
    """Return the contract for a resend: the declared contract, or else the first request's contract."""
    return spec.destination or stored_contract(effect)


def _moved(effect: EffectRow, spec: EffectSpec) -> str | None:
    """Return a reason to hold if the account changed: resends and look-ups can't find the first request."""
    sent_under, declared = stored_contract(effect), spec.destination
    if sent_under is None or declared is None or declared.shares_keys_with(sent_under):
        return None
    return f"it was sent to {named(sent_under)}, and is declared for {named(declared)} now"


def named(contract: Destination) -> str:
    """Return a contract's display name, including its account."""
    return contract.name if contract.account is None else f"{contract.name} (account {contract.account})"


@lru_cache
def _contract(stored: str) -> Destination:
    """Parse a stored contract. Cached, because the rows of a scan share only a few contracts."""
    return Destination.from_json(json.loads(stored))


def stored_contract(effect: EffectRow) -> Destination | None:
    """Return the contract that the first request was sent under. Raise DecodingError if it is damaged."""
    if effect.destination is None:
        return None
    try:
        return _contract(effect.destination)
    except (ValueError, TypeError, AttributeError, ConfigurationError) as error:
        raise DecodingError(
            f"the contract of effect {effect.key!r} of run {effect.run_id} is damaged in the store: {error}",
            path="destination",
            type_name="Destination",
            damaged=True,
        ) from error


def look_up_again(
    look_ups: int, retry_after: float | None = None, *, since: float = 0.0, longest: float = _LONGEST_PAUSE
) -> float:
    """Return the seconds before the next look-up, after this many ``look_ups`` in this attempt.

    ``since`` is the seconds since the first look-up in any attempt. Unless ``retry_after`` is given, the
    delay is at least half of ``since``, capped at 15 minutes or at ``longest``.
    """
    if retry_after is not None:
        return max(_SHORTEST_WAIT, retry_after)
    return max(_grown(_FIRST_WAIT, look_ups), min(since / 2, longest, _LONGEST_PAUSE))


def last_look_up_error(effect: EffectRow, attempts: Sequence[AttemptRow]) -> ErrorInfo | None:
    """Return the error of the effect's last look-up. Each attempt that parks the run passes it on."""
    parked = [
        one for one in attempts if one.number >= effect.attempt and one.outcome is AttemptOutcome.WAITED
    ]
    return parked[-1].error if parked else None


def in_flight_again(responses: int, first: float) -> float:
    """Return the seconds to wait after this many ``responses`` that another request is in flight."""
    return max(first, _SHORTEST_WAIT, _grown(first, responses))


def _grown(first: float, times: int) -> float:
    return float(min(first * 2 ** min(times - 1, 20), _LONGEST_WAIT))
