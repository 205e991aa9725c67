"""Waits inside an attempt for other runs to end.

A successful result is copied into a mark of the waiting run, so later changes to the awaited run can't affect
it. A failure stays in memory until the body acts on it (see ``record_failures``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import json

from effectlog.attempt.attempt import post_mark
from effectlog.attempt.concurrent_work import Parking
from effectlog.effects.parking import blocked, park
from effectlog.effects.sync_or_async import Read, Sleep
from effectlog.errors import ConfigurationError, RunNotFound, StoreError
from effectlog.model import MarkKind, RunRecord, RunState
from effectlog.store import commands as c
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import MarkRow, RunEnd

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from effectlog.attempt.attempt import Attempt
    from effectlog.decorators.spec import EndsCall
    from effectlog.engine.engine import Engine
    from effectlog.store.protocol import Store


_LOOK = 0.1
"""Seconds between polls of the store while the run waits in the worker."""


async def wait_for_ends(attempt: Attempt, call: EndsCall) -> list[RunEnd | None]:
    """Wait until all of the runs have ended and return their outcomes. Park the run meanwhile if possible."""
    await _refuse_ancestors(attempt, call)
    parking = Parking(attempt)
    wanted = dict.fromkeys(call.run_ids)
    while left := tuple(run_id for run_id in wanted if attempt.waits.end_of(run_id) is None):
        attempt.check_open()
        ends = _known(attempt, call, await ReadEnds(attempt, left))
        if len(ends) == len(left):
            _learn(attempt, ends)
        elif blocked(attempt, call.what, parking):
            await Sleep(attempt, _LOOK)
        else:
            # Also await the runs whose failure isn't recorded yet, so that a purge can't delete them.
            await _refuse_ring(attempt, call, left)
            failed = tuple(mark.key for mark in attempt.waits.failures)
            park(attempt, c.Wait(MarkKind.RESULT, left[0], runs=left + failed), parking)
    return [attempt.waits.end_of(run_id) for run_id in call.run_ids]


def _learn(attempt: Attempt, ends: Mapping[str, RunEnd]) -> None:
    """Remember how the runs ended. Once an outcome is recorded, every later attempt sees the same one."""
    for run_id, end in ends.items():
        failure = None if end.state is RunState.SUCCEEDED else json.encode(end).decode()
        value = (end.result or b"null") if failure is None else None
        mark = c.Mark(
            attempt.run_id, MarkKind.RESULT, run_id, value=value, evidence=failure, fence=attempt.fence
        )
        attempt.waits.learn(MarkRow(attempt.run_id, mark.kind, run_id, value, 0.0, evidence=failure))
        if failure is None:
            post_mark(attempt, mark)
            attempt.waits.recorded = True
        else:
            attempt.waits.failures.append(mark)


def has_acted_on(record: RunRecord, run_ids: Collection[str]) -> bool:
    """Whether the run has recorded the outcome of any of these runs, so that retrying them can't help it."""
    return any(mark.kind is MarkKind.RESULT and mark.key in run_ids for mark in record.marks)


def _known(attempt: Attempt, call: EndsCall, ends: Mapping[str, RunEnd | None]) -> dict[str, RunEnd]:
    """Return the runs that have ended, which excludes held runs. Raise RunNotFound for a missing run."""
    ended = {}
    for run_id, end in ends.items():
        if end is None:
            raise RunNotFound(
                f"{call.what} in run {attempt.run_id}: no run {run_id} is stored in {attempt.store_name}; a run "
                "waits only for runs of its own store, and for those that are committed and not purged",
                run_id=run_id,
            )
        if end.state.ended:
            ended[run_id] = end
    return ended


async def _refuse_ancestors(attempt: Attempt, call: EndsCall) -> None:
    """Refuse to await this run itself or one of its ancestors, because that could deadlock."""
    above = {attempt.run_id}
    if attempt.run.parent_id is not None:
        above |= await FindAncestors(attempt)
    if found := above.intersection(call.run_ids):
        (run_id, *_) = found
        who = "itself" if run_id == attempt.run_id else f"run {run_id}, which it was made by"
        raise ConfigurationError(
            f"{call.what}: run {attempt.run_id} would wait for {who}; let that run wait for this one, or send it "
            "a signal"
        )


async def _refuse_ring(attempt: Attempt, call: EndsCall, left: tuple[str, ...]) -> None:
    """Refuse a wait that completes a cycle. If two such waits race, a worker wakes one run to refuse it."""
    ring = await FindRing(attempt, left)
    if ring:
        first, *others = ring
        then = "".join(f", which waits for run {run_id}" for run_id in others)
        raise ConfigurationError(
            f"{call.what}: run {attempt.run_id} would wait for run {first}{then}, which waits for this one, and "
            "none of them would ever end; let one of them wait for a signal that the other sends before it waits"
        )


class FindRing(Read[list[str]]):
    """Find the cycle of awaited runs, if any, that leads back to this run."""

    awaited: tuple[str, ...]

    async def read(self, store: Store) -> list[str]:
        return await ring_of(store, self.attempt.run_id, self.awaited)


class ReadEnds(Read[dict[str, RunEnd | None]]):
    """Read how these runs ended. Unknown runs map to None, and unfinished runs are omitted."""

    run_ids: tuple[str, ...]

    async def read(self, store: Store) -> dict[str, RunEnd | None]:
        return await store.ends(self.run_ids)


class FindAncestors(Read[set[str]]):
    """Find the run that created this run, that run's parent, and so on."""

    async def read(self, store: Store) -> set[str]:
        found: set[str] = set()
        above = self.attempt.run.parent_id
        while above is not None and above not in found:
            found.add(above)
            parent = await store.summary(above)
            above = None if parent is None else parent.parent_id
        return found


# --- Waking parked runs -------------------------------------------------------------------------------------


async def wake_parents(engine: Engine, run_ids: Sequence[str]) -> bool:
    """Resume each of these runs whose wait has ended. Return True if any run was resumed.

    A run is skipped if another worker is checking or changing it. Its wait stays flagged for the next check.
    """
    if not run_ids:
        return False
    try:
        outcomes = await engine.read(engine.commit_beside(*map(c.Wake, run_ids)))
    except StoreError as error:
        if not error.transient:
            raise
        return False
    return any(isinstance(outcome, c.RunMoved) and outcome.changed for outcome in outcomes)


async def break_ring(engine: Engine, run_id: str, awaited: Sequence[str]) -> None:
    """If this newly parked run is in a wait cycle, wake one run in the cycle so that its wait is refused.

    Two runs that park simultaneously can't detect the cycle beforehand. The last worker to check sees both
    waits, and all workers choose the same run to wake.
    """
    ring = await engine.read(ring_of(engine.store, run_id, awaited))
    if ring:
        await engine.commit(c.Wake(max(run_id, *ring), in_ring=True))


# --- Deadlocks ----------------------------------------------------------------------------------------------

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


async def any_ring(engine: Engine, health: dict[str, Any], newest: int) -> tuple[str, ...]:
    """Return a cycle of runs that wait for each other, searching only the ``newest`` waiting runs."""
    if not health.get("waiting", {}).get(MarkKind.RESULT):
        return ()
    found = await engine.read(engine.store.find(RunFilter(RunState.WAITING, limit=newest)))
    left = {run.row.id: run.awaited for run in found if run.awaited}
    while ends := [run_id for run_id, awaited in left.items() if left.keys().isdisjoint(awaited)]:
        for run_id in ends:
            del left[run_id]
    for run_id, awaited in left.items():  # Each remaining run is in a cycle or waits for a run in a cycle.
        if ring := await engine.read(ring_of(engine.store, run_id, awaited)):
            return (run_id, *ring)
    return ()
