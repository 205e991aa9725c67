"""Waits inside an attempt for other runs to end.

A successful result is copied into a mark of the waiting run, so later changes to the awaited run can't affect
it. A failure stays in memory until the body acts on it (see ``record_failures``).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NoReturn, cast

from msgspec import json

from effectlog._base.model import MarkKind, RunState
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.concurrent_work import Parking, others_progressing
from effectlog._core.attempt.stop import Held, Parked, Unable
from effectlog._core.attempt.suspended_calls import Awaited
from effectlog._core.attempt.writes import post_mark, record_failures
from effectlog._core.decorators.spec import EndsCall
from effectlog._core.effects.parking import PARK_AFTER, blocked, park
from effectlog._core.effects.sync_or_async import Read, Sleep
from effectlog._core.engine.engine import Engine
from effectlog.errors import ConfigurationError, EffectLogError, RunNotFound, RunWaiting, StoreError
from effectlog.store import commands as c
from effectlog.store.protocol import KeepsKeys, RunFilter, Store
from effectlog.store.rows import MarkRow, RunEnd

IfPurged = Mapping[str, Callable[[], Awaitable[RunEnd | None]]]


_LOOK = 0.1
"""Seconds between polls of the store while the body waits in the worker."""
_FIRST_LOOK, _LAST_LOOK = 0.01, 0.4
"""The same for a suspended call. A run may have thousands of those, so each polls less and less often."""
LONGEST_SUSPENSION = 60.0
"""Seconds after which a suspended call parks its run despite other work, as others may need its slot."""
LINGER = 0.25
"""Seconds that the body may wait for a new child before it parks, because a wake-up repeats the body."""
_RING_AGAIN = 5.0
"""Seconds until a run in a cycle looks again, in case its process dies before it breaks the cycle."""


async def wait_for_ends(attempt: Attempt, call: EndsCall) -> list[RunEnd]:
    """Wait until all of the runs have ended and return their outcomes. Park the run meanwhile if possible."""
    wait = RunWait(attempt, call.what, call.run_ids)
    wait.if_purged = call.if_purged
    return await (wait.ends_in_body() if attempt.body.is_caller else wait.ends())


class RunWait:
    """One call that waits for other runs to end."""

    look_in = math.inf
    """Seconds after which the parked run must resume even if no awaited run has ended."""

    def __init__(self, attempt: Attempt, what: str, run_ids: tuple[str, ...]) -> None:
        self.attempt = attempt
        self.what = what
        self.run_ids = run_ids
        self.if_purged: IfPurged = {}
        self._key = ""
        self._since = time.monotonic()

    async def begin(self) -> None:
        """Make sure that the call may wait for ``run_ids``."""
        if left := self._left():
            self.work(left)
            await refuse_ancestors(self.attempt, self.what, self.run_ids)

    async def look(self, run_ids: tuple[str, ...]) -> dict[str, RunEnd]:
        """Return those of the runs that have ended."""
        return _known(self.attempt, self.what, await ReadEnds(self.attempt, run_ids, self.if_purged))

    def _left(self) -> tuple[str, ...]:
        return tuple(one for one in dict.fromkeys(self.run_ids) if self.attempt.marks.end_of(one) is None)

    def _ends(self) -> list[RunEnd]:
        return [cast("RunEnd", self.attempt.marks.end_of(run_id)) for run_id in self.run_ids]

    async def ends_in_body(self) -> list[RunEnd]:
        """Wait like a sleep or a signal does: park the run as soon as it has no other work."""
        attempt, parking = self.attempt, Parking(self.attempt)
        await refuse_ancestors(attempt, self.what, self._left())
        while left := self._left():
            attempt.check_open()
            ended = await self.look(left)
            if len(ended) == len(left):
                _learn(attempt, ended)
            elif blocked(attempt, self.what, parking):
                await Sleep(attempt, _LOOK)
            else:
                await self._stay_or_park(left, ended, parking)
        return self._ends()

    async def _stay_or_park(self, left: tuple[str, ...], ended: dict[str, RunEnd], parking: Parking) -> None:
        attempt, look_in = self.attempt, math.inf
        try:
            while last := next((one for one in reversed(left) if one not in ended), None):
                if not (_may_linger(attempt, last) and await _EndsSoon(attempt, last)):
                    look_in = await self._check_ring(left)
                    break
                ended = await self.look(left)
        except asyncio.CancelledError:
            if attempt.body.interrupted:  # A timeout parks instead, so that its caller runs no fallback.
                raise
        # The parent may have been cancelled with its child. Parking lets the store notice that.
        if len(ended) < len(left) or any(end.state is RunState.CANCELLED for end in ended.values()):
            park(attempt, attempt.marks.for_runs([Awaited(left, (), look_in)]), parking)
        _learn(attempt, ended)

    # --- suspended -----------------------------------------------------------------------------

    async def ends(self) -> list[RunEnd]:
        """Wait like a call that needs a person does: end the attempt once its other work stops progressing.

        The call never raises an error that would let its caller run a fallback while the runs go on.
        """
        attempt = self.attempt
        self._key, _ = attempt.calls.enter_wait(self.what)
        try:
            await self.begin()
            await self._suspend()
            return self._ends()
        except asyncio.CancelledError:
            if attempt.body.interrupted or not self.run_ids:
                raise
            await self._leave()
        except StoreError as error:
            attempt.refuse(Unable(f"{self.what} could not reach the store: {error}"))
            raise
        finally:
            attempt.suspended.leave(self._key)
            attempt.calls.leave(self._key)

    def work(self, run_ids: tuple[str, ...]) -> None:
        """Note that the call isn't idle. If the body goes on without it, the run parks for these runs."""
        self.attempt.suspended.open(self._key, awaited=Awaited(run_ids, (), self.look_in))
        self._since = math.inf

    async def _suspend(self) -> None:
        attempt, pause, ring_in = self.attempt, _FIRST_LOOK, None
        while left := self._left():
            ended = await self.look(left)
            if len(ended) == len(left):
                await self.learn(ended)
                attempt.check_open()
                return
            attempt.check_open()
            self._since = min(self._since, time.monotonic())
            waited = (time.monotonic() - self._since) / attempt.runtime.patience
            unfinished = tuple(run_id for run_id in left if run_id not in ended)
            # Check at the first look too, because another call may park the run before this one would.
            if ring_in is None or waited > PARK_AFTER:
                ring_in = await self._check_ring(unfinished)
            awaited = Awaited(unfinished, tuple(ended), min(self.look_in, ring_in))
            attempt.suspended.open(self._key, idle=waited > PARK_AFTER, awaited=awaited)
            if waited > LONGEST_SUSPENSION or (waited > PARK_AFTER and self._is_idle()):
                self._close(f"{self.what} waits for another run")
            await Sleep(attempt, pause * attempt.runtime.patience)
            pause = min(1.5 * pause, _LAST_LOOK)

    async def learn(self, ended: Mapping[str, RunEnd]) -> None:
        """Learn the outcomes. If the attempt is parking, record failures too, or the next might as well."""
        _learn(self.attempt, ended)
        if isinstance(self.attempt.stop, Parked | Held):
            record_failures(self.attempt)

    def _is_idle(self) -> bool:
        """Whether nothing else goes on. A call in doubt parks the run by itself, until its next look-up."""
        return self.attempt.suspended.first()[1] == math.inf and not others_progressing(self.attempt)

    async def _leave(self) -> NoReturn:
        """End the attempt because the caller was cancelled.

        Known outcomes are recorded, or a caller that is always cancelled would never get them.
        """
        attempt, left = self.attempt, self._left()
        self.work(left or self.run_ids)
        try:
            self._close(f"the caller of {self.what} was cancelled")
        finally:
            with contextlib.suppress(EffectLogError):
                ended = _known(attempt, self.what, await _ShieldedReadEnds(attempt, left, self.if_purged))
                if len(ended) == len(left):
                    await self.learn(ended)

    def _close(self, why: str) -> NoReturn:
        attempt = self.attempt
        if attempt.stop is None:
            attempt.end_suspended(why)
        if not isinstance(attempt.stop, Parked):
            raise attempt.signal()
        where = f"run {attempt.run_id}, attempt {attempt.fence.attempt}"
        raise RunWaiting(f"{where}: {why}; no worker executes it meanwhile", run_id=attempt.run_id)

    async def _check_ring(self, unfinished: tuple[str, ...]) -> float:
        """Refuse a wait in a cycle if this run is the one to give way. Return when to check again."""
        run_id = self.attempt.run_id
        ring = await FindRing(self.attempt, unfinished)
        if not ring:
            return math.inf
        if await _FindWhoGivesWay(self.attempt, ring) != run_id:
            return _RING_AGAIN
        first, *others = ring
        then = "".join(f", which waits for run {other}" for other in others)
        raise ConfigurationError(
            f"{self.what}: run {run_id} would wait for run {first}{then}, which waits for this one, and none "
            "of them would ever end; let one of them wait for a signal that the other sends before it waits"
        )


def _may_linger(attempt: Attempt, run_id: str) -> bool:
    """Whether the body may wait for the run in the worker. All such waits begin within ``PARK_AFTER``."""
    task, row, marks, host, now = attempt.task, attempt.run.row, attempt.marks, attempt.host, time.monotonic()
    marks.lingers_until = min(marks.lingers_until, now + PARK_AFTER)
    # Parking stops the clock of ``timeout=``, frees a turn of a limit, and resets the counts of failures.
    must_park = task.timeout or task.concurrency or task.per_key or row.errors or row.crashes
    must_park = must_park or task.retry.ends_after_crash(1)  # A parked run outlives its worker.
    has_room = 2 * host.room(host.slots) >= host.slots > 0  # Parents leave half of the slots to other runs.
    return has_room and not must_park and run_id in marks.due_children and now < marks.lingers_until


def _learn(attempt: Attempt, ends: Mapping[str, RunEnd]) -> None:
    """Remember how the runs ended. Once an outcome is recorded, every later attempt sees the same one."""
    for run_id, end in ends.items():
        if attempt.marks.end_of(run_id) is not None:
            continue  # A concurrent call has seen it end.
        failure = None if end.state is RunState.SUCCEEDED and not end.purged else json.encode(end).decode()
        value = (end.result or b"null") if failure is None else None
        mark = c.Mark(
            attempt.run_id, MarkKind.RESULT, run_id, value=value, evidence=failure, fence=attempt.fence
        )
        attempt.marks.learn(MarkRow(attempt.run_id, mark.kind, run_id, value, 0.0, evidence=failure))
        if failure is None or end.purged:  # No retry can change either.
            post_mark(attempt, mark)
            attempt.marks.recorded = True
        else:
            attempt.marks.failures.append(mark)


def _known(attempt: Attempt, what: str, ends: Mapping[str, RunEnd | None]) -> dict[str, RunEnd]:
    """Return the runs that have ended, which excludes held runs. Raise RunNotFound for a missing run."""
    ended = {}
    for run_id, end in ends.items():
        if end is None:
            raise RunNotFound(
                f"{what} in run {attempt.run_id}: no run {run_id} is stored in {attempt.store_name}; a run "
                "waits only for runs of its own store, and for those that are committed and not purged",
                run_id=run_id,
            )
        if end.state.ended:
            ended[run_id] = end
    return ended


async def refuse_ancestors(attempt: Attempt, what: str, run_ids: Sequence[str]) -> None:
    """Refuse to await this run itself or one of its ancestors, because that could deadlock."""
    above = {attempt.run_id}
    if run_ids and attempt.run.parent_id is not None:
        above |= await FindAncestors(attempt)
    if found := above.intersection(run_ids):
        (run_id, *_) = found
        who = "itself" if run_id == attempt.run_id else f"run {run_id}, which it was made by"
        raise ConfigurationError(
            f"{what}: run {attempt.run_id} would wait for {who}; let that run wait for this one, or send it "
            "a signal"
        )


class FindRing(Read[list[str]]):
    """Find the cycle of awaited runs, if any, that leads back to this run."""

    awaited: tuple[str, ...]

    async def read(self, store: Store) -> list[str]:
        return await ring_of(store, self.attempt.run_id, self.awaited)


class _FindWhoGivesWay(Read[str]):
    ring: list[str]

    async def read(self, store: Store) -> str:
        return await _who_gives_way(store, [self.attempt.run_id, *self.ring])


class ReadEnds(Read[dict[str, RunEnd | None]]):
    """Read how these runs ended. Unknown runs map to None, and unfinished runs are omitted."""

    run_ids: tuple[str, ...]
    if_purged: IfPurged

    async def read(self, store: Store) -> dict[str, RunEnd | None]:
        ends = await store.ends(self.run_ids)
        gone = [run_id for run_id, end in ends.items() if end is None and run_id in self.if_purged]
        return ends | {run_id: await self.if_purged[run_id]() for run_id in gone}


class _ShieldedReadEnds(ReadEnds):
    shielded = True


class _EndsSoon(Read[bool]):
    run_id: str

    async def read(self, store: Store) -> bool:  # noqa: ARG002 - the engine watches it
        with contextlib.suppress(TimeoutError):
            end = await asyncio.wait_for(self.attempt.engine.end_of(self.run_id), LINGER)
            return end is not None and end.state.ended
        return False


class FindAncestors(Read[set[str]]):
    """Find the run that created this run, that run's parent, and so on. A delayed run begins a new chain."""

    async def read(self, store: Store) -> set[str]:
        found: set[str] = set()
        above = self.attempt.run.parent_id
        while above is not None and above not in found and len(found) < max(self.attempt.run.depth, 1):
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


async def wake_callers(engine: Engine, call_names: Iterable[str]) -> None:
    """Resume the runs that wait for a pending run with ``ignore=``, which needs their call, not a worker."""
    if not isinstance(store := engine.store, KeepsKeys):
        return  # Those runs look again by themselves, within ten minutes.
    for name in call_names:
        found = await engine.read(store.find(RunFilter(RunState.PENDING, name, _MOST)))
        due = {run.row.id: run.row.due_at for run in found if not run.row.due_in(store.clock.wall())}
        for awaited, waiter in (await engine.read(store.waiters(list(due))) if due else {}).items():
            run = await engine.read(store.get(waiter))
            if run is not None and run.attempts[-1].started_at < due[awaited]:  # Or it has had its chance.
                await engine.commit(c.Wake(waiter, in_ring=True))


async def break_ring(engine: Engine, run_id: str, awaited: Sequence[str]) -> None:
    """If this newly parked run is in a wait cycle, wake the run that must give way.

    If two runs park simultaneously, the last worker to check sees both waits.
    """
    ring = await engine.read(ring_of(engine.store, run_id, awaited))
    if ring:
        chosen = await engine.read(_who_gives_way(engine.store, [run_id, *ring]))
        await engine.commit(c.Wake(chosen, in_ring=True))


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
                return _path(came_by, one)
            new = [other for other in beyond if other not in came_by]
            came_by.update(dict.fromkeys(new, one))
            level += new
    return []


async def _who_gives_way(store: Store, ring: Sequence[str]) -> str:
    """Choose alike in all workers. A run in line can go ahead, whereas any other gets its wait refused."""
    runs = [await store.summary(run_id) for run_id in ring]
    return max([run.row.id for run in runs if run is not None and run.row.waits_in_line] or ring)


def _path(came_by: dict[str, str | None], last: str) -> list[str]:
    """Return the path of run ids from the first awaited run to ``last``."""
    found: list[str] = []
    at: str | None = last
    while at is not None:
        found.insert(0, at)
        at = came_by[at]
    return found
