"""Make workers repeat the look-up for doubts that are held or waiting for their next look-up.

A look-up needs the effect's arguments, which exist only while the task body runs. A worker therefore executes
the run again, replaying the journal up to the effect in doubt.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING

from msgspec import Struct, field

from effectlog.decorators.registry import declared_effect, effect_names
from effectlog.errors import ConfigurationError
from effectlog.model import Policy
from effectlog.runs.decisions.doubts import doubts, is_named
from effectlog.store import commands as c

if TYPE_CHECKING:
    from effectlog.runs.decisions.doubts import DoubtFilter
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredDoubt

_AT_A_TIME = 200
_WHY_NOT = {
    c.Refusal.NOT_FOUND: "it is gone",
    c.Refusal.NOT_IN_DOUBT: "it was settled meanwhile",
    c.Refusal.CHANGED: "another request was sent meanwhile",
}


class Asked(Struct):
    """The number of doubts scheduled for another look-up, and the number skipped for each reason."""

    effects: tuple[str, ...]
    asked: int = 0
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


async def ask(log: RunService, wanted: DoubtFilter, effects: tuple[str, ...]) -> Asked:
    """Schedule another look-up for each matching doubt of these effects, and reset its look-up budget."""
    told = Asked(effects)
    # List all doubts first, because a resumed run's doubt could appear again on a later page.
    found = [doubt async for doubt in doubts(log, wanted) if doubt.effect.name in effects]
    for start in range(0, len(found), _AT_A_TIME):
        page = found[start : start + _AT_A_TIME]
        for outcome in await asyncio.gather(*(_schedule_look_up(log, doubt) for doubt in page)):
            if isinstance(outcome, c.Refused):
                told.skipped[_why(outcome)] += 1
            else:
                told.asked += 1
    return told


async def _schedule_look_up(log: RunService, doubt: StoredDoubt) -> c.Outcome:
    command = c.LookAgain(doubt.run.id, doubt.effect.key, doubt.effect.version)
    (outcome,) = await log.engine.commit(command)
    return outcome


def _why(refused: c.Refused) -> str:
    if refused.reason is c.Refusal.WRONG_STATE and refused.state is not None:
        ended = refused.state.ended
        return f"its run is {refused.state}" + ("; 'effectlog retry' restarts the run" if ended else "")
    return _WHY_NOT.get(refused.reason, str(refused.reason))
