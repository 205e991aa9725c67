"""Finds runs that await each other in a cycle and would therefore never resume."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.model import RunState

if TYPE_CHECKING:
    from collections.abc import Iterable

    from effectlog.store.protocol import Store

_MOST = 200
"""The maximum number of waiting runs to inspect. Cycles are short, but a tree of runs may be large."""


async def ring_of(store: Store, run_id: str, awaited: Iterable[str]) -> list[str]:
    """Return, in order, the other runs in the cycle that awaiting ``awaited`` would create, if any."""
    came_by: dict[str, str | None] = dict.fromkeys(awaited)
    level, looked = list(came_by), 0
    while level:
        states = await store.states(level)
        waiting = [one for one in level if states.get(one) is RunState.WAITING]
        level = []
        for one in waiting[: _MOST - looked]:
            looked += 1
            summary = await store.summary(one)
            beyond = () if summary is None else summary.awaited
            if run_id in beyond:
                return _way(came_by, one)
            new = [other for other in beyond if other not in came_by]
            came_by.update(dict.fromkeys(new, one))
            level += new
    return []


def _way(came_by: dict[str, str | None], last: str) -> list[str]:
    """Return the path of run ids from the first awaited run to ``last``."""
    found: list[str] = []
    at: str | None = last
    while at is not None:
        found.insert(0, at)
        at = came_by[at]
    return found
