"""Counts effects in doubt, requests look-ups, and infers the type of result that a decision needs."""

from __future__ import annotations

import asyncio
import types
import typing
from collections import Counter
from contextlib import aclosing
from typing import Any

from msgspec import Struct, field

from effectlog._base.model import Applied, NotApplied, Policy
from effectlog._core.decorators.registry import declared_effect, effect_names, effects_named
from effectlog._core.runs.doubts import (
    KINDS,
    DoubtFilter,
    Kind,
    contract_name,
    doubts,
    earlier_results,
    is_named,
    kinds_of,
)
from effectlog._core.runs.resolve import effect_of
from effectlog._core.runs.service import RunService
from effectlog.codec.convert import has_digits, numbers_like
from effectlog.errors import ConfigurationError
from effectlog.store import commands as c


async def count_doubts(log: RunService, wanted: DoubtFilter) -> Counter[tuple[str, str]]:
    """Count the matching doubts by effect name and contract."""
    async with aclosing(doubts(log, wanted)) as listed:
        return Counter([(doubt.effect.name, contract_name(doubt.effect)) async for doubt in listed])


# --- Repeating look-ups -------------------------------------------------------------------------------------
# A look-up needs the effect's arguments, which exist only while the task body runs. A worker therefore
# executes the run again, replaying the journal up to the effect in doubt.

_AT_A_TIME = 200
_WHY_NOT = {
    c.Refusal.NOT_FOUND: "it is gone",
    c.Refusal.NOT_IN_DOUBT: "it was settled meanwhile",
    c.Refusal.CHANGED: "another request was sent meanwhile",
}


class LookUps(Struct):
    """The number of doubts scheduled for another look-up, and the number skipped for each reason."""

    effects: tuple[str, ...]
    scheduled: int = 0
    skipped: Counter[str] = field(default_factory=Counter)


def looked_up(name: str) -> tuple[str, ...]:
    """Return the stored names of the effects declared in this process that match ``name``.

    Raises ConfigurationError if no effect matches, two effects share a name, or an effect has no look-up.
    """
    declared = effect_names()
    names = tuple(stored for stored in declared if is_named(stored, name))
    if not names:
        known = ", ".join(declared) or "none"
        raise ConfigurationError(f"no effect {name!r} is declared there; the declared ones are {known}")
    for spec in map(declared_effect, names):
        if spec is not None and spec.policy is not Policy.LOOK_UP:
            raise ConfigurationError(
                f"effect {spec.name} declares in_doubt={str(spec.policy)!r}, so no worker can look it up; "
                "declare a look-up, or check the destination yourself and decide with 'effectlog resolve' "
                "or 'effectlog reconcile'"
            )
    return names


async def look_up_again(log: RunService, wanted: DoubtFilter, effects: tuple[str, ...]) -> LookUps:
    """Schedule another look-up for each matching doubt of these effects, and reset its look-up budget."""
    counts = LookUps(effects)
    # List all doubts first, because a resumed run's doubt could appear again on a later page.
    found = [doubt async for doubt in doubts(log, wanted) if doubt.effect.name in effects]
    for start in range(0, len(found), _AT_A_TIME):
        page = found[start : start + _AT_A_TIME]
        commands = [c.LookAgain(doubt.run.id, doubt.effect.key, doubt.effect.version) for doubt in page]
        for (outcome,) in await asyncio.gather(*map(log.engine.commit, commands)):
            if isinstance(outcome, c.Refused):
                counts.skipped[_why_skipped(outcome)] += 1
            else:
                counts.scheduled += 1
    return counts


def _why_skipped(refused: c.Refused) -> str:
    if refused.reason is c.Refusal.WRONG_STATE and refused.state is not None:
        ended = refused.state.ended
        return f"its run is {refused.state}" + ("; 'effectlog retry' restarts the run" if ended else "")
    return _WHY_NOT.get(refused.reason, str(refused.reason))


# --- The type of an answer ----------------------------------------------------------------------------------


async def expected(log: RunService, task: str, effect: str) -> Kind:
    """Return the result type of a task's effect, or ``ANY`` if it can't be determined."""
    if declared := effects_named(effect):
        kinds = {_declared_kind(one.spec.returns.value) for one in declared}
    else:
        kinds = kinds_of(await earlier_results(log, task, effect))
    kinds = kinds - {Kind.NOTHING} or kinds
    return next(iter(kinds)) if len(kinds) == 1 else Kind.ANY


async def like_earlier(
    log: RunService, run_id: str, key: str, answer: Applied | NotApplied
) -> Applied | NotApplied:
    """Convert an answer's numbers to Decimal to match earlier results, unless the effect is declared."""
    if not isinstance(answer, Applied) or not has_digits(answer.value):
        return answer
    run = await log.stored(run_id)
    effect = effect_of(run, key)
    if effect is None or effects_named(effect.name):
        return answer
    earlier = [one for one in await earlier_results(log, run.row.task, effect.name) if one is not None]
    return Applied(numbers_like(answer.value, earlier[0])) if earlier else answer


def _declared_kind(annotation: Any) -> Kind:
    """Return the ``Kind`` for an annotation, treating ``X | None`` as ``X``."""
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _declared_kind(parts[0])
    if origin in (typing.Union, types.UnionType):
        kinds = {_declared_kind(part) for part in parts} - {Kind.NOTHING}
        return next(iter(kinds)) if len(kinds) == 1 else Kind.ANY
    try:
        return KINDS.get(origin or annotation, Kind.ANY)
    except TypeError:  # The annotation is unhashable.
        return Kind.ANY
