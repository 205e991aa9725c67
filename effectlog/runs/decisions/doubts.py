"""List effects in doubt across all runs, with the choices for resolving each.

Invariant: a resend is labelled safe only if the stored contract guarantees that it is.
"""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from effectlog.clock import utc
from effectlog.contract import Destination
from effectlog.effects.doubt.doubt import past_horizon, stored_contract
from effectlog.errors import ConfigurationError, DecodingError
from effectlog.model import DoubtChoice, DoubtRecord, Policy, RunState
from effectlog.runs.filters import moment_of
from effectlog.runs.page_cursor import encode_cursor
from effectlog.runs.records import effect_record, is_in_doubt
from effectlog.store.protocol import ListsDoubts

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator
    from datetime import datetime, timedelta

    from effectlog.clock import Clock
    from effectlog.runs.service import RunService
    from effectlog.store.rows import EffectRow, Place, StoredDoubt

_PAGE = 500
_ACTIVE_STATES = frozenset({RunState.PENDING, RunState.RUNNING, RunState.WAITING})


class DoubtFilter(Struct, frozen=True):
    """Selects doubts. A doubt must match every field that is not None.

    ``destination`` is a prefix of the contract's name and account, so ``bank`` matches ``bank/v1/live``.
    ``effect`` is a suffix of the function's stored name. ``before`` excludes requests from that time on.
    """

    destination: str | None = None
    effect: str | None = None
    before: float | None = None

    def takes(self, effect: EffectRow) -> bool:
        return (
            (self.destination is None or f"{contract_name(effect)}/".startswith(f"{self.destination}/"))
            and (self.effect is None or is_named(effect.name, self.effect))
            and (self.before is None or effect.started_at < self.before)
        )


def doubt_filter(
    destination: Destination | str | None, effect: str | None, before: datetime | timedelta | None
) -> DoubtFilter:
    """Build a filter from a caller's arguments. Raises ConfigurationError for an invalid value."""
    if isinstance(destination, Destination):
        destination = _full_name(destination)
    for name, given in (("destination", destination), ("effect", effect)):
        if given is not None and not isinstance(given, str):
            raise ConfigurationError(f"list_doubts({name}={given!r}): give its name as a string")
    return DoubtFilter(destination, effect, moment_of("list_doubts", "before", before))


def is_named(stored: str, name: str) -> bool:
    """Whether ``name`` equals the stored name or a dotted suffix of it: ``pay`` matches ``shop.bank.pay``."""
    return f".{stored}".endswith(f".{name}")


def _full_name(contract: Destination) -> str:
    return "/".join(filter(None, (contract.name, contract.account)))


def contract_name(effect: EffectRow) -> str:
    """Return ``name/account`` for the effect's contract, or an empty string if there is no contract."""
    contract = contract_of(effect)
    return "" if contract is None else _full_name(contract)


def contract_of(effect: EffectRow) -> Destination | None:
    """Return the contract stored with the effect's first request, or None if missing or unreadable."""
    with suppress(DecodingError):
        return stored_contract(effect)
    return None


async def doubts(
    log: RunService, wanted: DoubtFilter, *, after: Place | None = None, page: int = _PAGE
) -> AsyncGenerator[StoredDoubt]:
    """Yield the effects in doubt that match the filter, oldest request first.

    Reads ``page`` rows at a time. Raises ConfigurationError if the store can't list doubts.
    """
    store = log.engine.store
    if not isinstance(store, ListsDoubts):
        raise ConfigurationError(
            f"{store.name} can't list its doubts; 'effectlog runs' shows the doubts of each run"
        )
    while found := await log.engine.read(store.unsettled(page, after=after)):
        gone = await log.gone(doubt.run for doubt in found)
        for doubt in found:
            if is_in_doubt(doubt.run, doubt.effect, owner_gone=doubt.run.id in gone) and wanted.takes(
                doubt.effect
            ):
                yield doubt
        after = found[-1].place


async def count_doubts(log: RunService, wanted: DoubtFilter) -> Counter[tuple[str, str]]:
    """Count the matching doubts by effect name and contract."""
    async with aclosing(doubts(log, wanted)) as listed:
        return Counter([(doubt.effect.name, contract_name(doubt.effect)) async for doubt in listed])


def doubt_record(doubt: StoredDoubt, log: RunService) -> DoubtRecord:
    run, effect, clock = doubt.run, doubt.effect, log.engine.store.clock
    contract = contract_of(effect)
    goes_on = run.state in _ACTIVE_STATES and effect.policy is not Policy.HOLD
    return DoubtRecord(
        place=encode_cursor(doubt.place),
        run_id=run.id,
        task=run.task,
        state=run.state,
        effect=effect_record(run, effect, log.codec, owner_gone=True),
        policy=effect.policy,
        account=None if contract is None else contract.account,
        first_request=_first_request(effect),
        may_be_alive=effect.executing,
        next_look=utc(run.due_at) if goes_on else None,
        look_error=run.error if run.waits_for_doubt else None,
        repeat=None if contract is None else _REPEAT[contract.on_repeat],
        how_to_ask=None if contract is None else contract.look_up,
        source=None if contract is None else contract.source,
        choices=tuple(_choices(doubt, contract, clock)),
    )


def _first_request(effect: EffectRow) -> datetime:
    return utc(effect.started_at if effect.first_request is None else effect.first_request.wall)


_REPEAT = {
    "replays": "gets the first answer again",
    "returns_current": "returns the object's current state",
    "rejects": "is rejected with an error that proves that the operation exists",
    "drops": "is accepted and silently dropped",
    "ignores": "is a second effect",
}


def _choices(doubt: StoredDoubt, contract: Destination | None, clock: Clock) -> Iterator[DoubtChoice]:
    yield DoubtChoice(
        "applied",
        "it happened: its answer is taken over, nothing is sent",
        safe=True,
        safe_until=None,
        because="nothing is sent",
    )
    if doubt.run.state.ended:
        means = "it did not happen: that is recorded; the run stays as it is until 'effectlog retry'"
    else:
        means = "it did not happen: it is sent again under the same operation id"
    danger = _danger(doubt.effect, contract, clock)
    until = None if danger else _end_of_horizon(doubt.effect, contract)
    because = danger or "the destination deduplicates by that id"
    yield DoubtChoice("not_applied", means, safe=not danger, safe_until=until, because=because)
    if contract is not None and contract.failure_rule != "forgotten" and contract.deduplicates:
        yield DoubtChoice(
            "new_operation",
            "it failed, and the destination remembers the failure: it is sent under a new operation id",
            safe=False,
            safe_until=None,
            because="a new id is a new operation",
        )


def _danger(effect: EffectRow, contract: Destination | None, clock: Clock) -> str:
    """Return why a resend might apply the effect twice; empty if the contract rules that out."""
    if contract is None:
        return "no contract says that the destination checks that id"
    if not contract.deduplicates:
        return "a repeat is a second effect"
    if past_horizon(effect, contract, clock):
        return "the destination may have forgotten the id"
    if contract.after_5xx == "unknown" and effect.policy is Policy.HOLD:
        return "the destination forgets an id after responding with a 5xx"
    return ""


def _end_of_horizon(effect: EffectRow, contract: Destination | None) -> datetime | None:
    horizon = None if contract is None else contract.send_horizon()
    with suppress(OverflowError):
        return None if horizon is None else _first_request(effect) + horizon
    return None
