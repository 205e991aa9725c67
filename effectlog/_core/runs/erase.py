"""Erases chosen runs with their descendants: plans what may go, and then purges it from the bottom up."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import batched, groupby

from msgspec.structs import replace

from effectlog._base.model import RunState
from effectlog._base.validation import CENTURY, MOST, is_storable
from effectlog._compat.class_names import shown_in
from effectlog._core.attempt.once_marks import fact_key
from effectlog._core.runs.find import check_correlation
from effectlog._core.runs.purged import kept_keys
from effectlog._core.runs.request_deadline import REQUEST_MARK
from effectlog._core.runs.service import RunService
from effectlog._core.worker.maintenance import ENDED
from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store.optional_reads import key_keeper
from effectlog.store.protocol import RunFilter, RunOutline
from effectlog.store.rules import undo
from effectlog.store.rules.kept_keys import BLANK, SHARED, hashed
from effectlog.store.working_set import IdempotencyKey, KeyRow

BATCH = 100
"""The most runs that one transaction erases."""
_READ = 500
"""The most runs that one read takes."""
_ERASE = c.Purge(-CENTURY, ENDED, BATCH, (), erase=True)
"""The negative age includes runs that ended before the clock was set back."""


@shown_in("effectlog")
@dataclass(frozen=True, slots=True)
class Erasure:
    """What ``EffectLog.erase`` has done."""

    erased: tuple[str, ...]
    """The ids of the deleted runs, and of purged runs whose kept keys have been erased."""
    skipped: dict[str, str]
    """The reason for each run that can't be deleted yet."""
    left: dict[str, str]
    """The reason for each run that is deleted only if its own id is given."""
    missing: tuple[str, ...]
    """The given ids of which nothing is left to erase."""
    residue: str | None = None
    """Why the store's files still hold the deleted data, if they do. Erasing again removes it."""


class Plan:
    """The runs to erase, and the reasons why some of them stay."""

    def __init__(self, keep_keys: float) -> None:
        self.keep_keys = keep_keys
        self.runs: dict[str, RunOutline] = {}
        self.skipped: dict[str, str] = {}
        self.left: dict[str, str] = {}
        self.shared: dict[str, str | None] = {}
        """The caller of each run in ``left`` that ``once`` made."""
        self.missing: tuple[str, ...] = ()
        self.purged: dict[str, RunOutline] = {}
        """The chosen runs of which only a kept key is left."""
        self.kept: dict[IdempotencyKey, float | None] = {}
        """Those keys, each with the most seconds that it may stay, or None if it keeps its time."""

    def ancestors(self, run_id: str) -> list[str]:
        found = []  # A delayed successor has no depth, and begins a tree of its own.
        while self.runs[run_id].depth and (run_id := self.runs[run_id].parent_id or "") in self.runs:
            found.append(run_id)
        return found

    def skip(self, run_id: str, reason: str) -> None:
        """Keep the run, and its ancestors, through which a repeat will find it."""
        self.skipped[run_id] = reason
        for above in self.ancestors(run_id):
            self.skipped.setdefault(above, f"its descendant {run_id} is skipped")

    def outcome(self, residue: str | None = None) -> Erasure:
        staying = self.skipped.keys() | self.left.keys()
        erased = tuple(run_id for run_id in self.runs | self.purged if run_id not in staying)
        return Erasure(erased, dict(self.skipped), self.left, self.missing, residue)


async def plan_erasure(  # noqa: C901
    log: RunService, run_ids: Sequence[str], correlation_id: str | None = None, keep_keys: float = math.inf
) -> Plan:
    """Find what ``erase`` would do. Raises ConfigurationError for a mistyped id, or an unfit store."""
    keeper, plan, named = key_keeper(log.engine.store, "erase"), Plan(keep_keys), dict.fromkeys(run_ids)
    labelled = await kept_keys(log, "correlation", [hashed(correlation_id)] if correlation_id else [])
    if not labelled:
        await check_correlation(log, correlation_id)
    query = RunFilter(correlation_id=correlation_id, limit=MOST)
    matches = {run.row.id: run.parent_id for run in await log.find(query)} if correlation_id else {}
    runs = await _families(log, [*named, *matches])
    marks = {run.id: set(run.marks) for run in runs.values()}
    todo = [*named, *(run_id for run_id, parent_id in matches.items() if parent_id not in matches)][::-1]
    reasons: dict[str, str] = {}
    needed_by: dict[str, str] = {}
    while todo:
        if (run_id := todo.pop()) in plan.runs or (run := runs.get(run_id)) is None:
            continue
        parent = runs.get(run.parent_id or "")
        # Go by the keys of marks, because this process may lack the codec for their values.
        by_once = fact_key(run.task, run.idempotency_key or "") in marks.get(run.parent_id or "", ())
        if run_id not in named and (by_once or SHARED in run.marks):
            plan.left[run_id] = f"once made this run of {run.task}, so other callers may share it"
            plan.shared[run_id] = run.parent_id
        elif run_id not in named and run_id not in matches and not run.depth:
            plan.left[run_id] = f"it is the next round of {run.task}"
        else:
            plan.runs[run_id] = run
            todo += reversed(run.children)
            if reason := _why_kept(run, parent):
                reasons[run_id] = reason
            elif parent is not None and _needs_children(parent, keep_keys):
                needed_by[run_id] = parent.id
    for run_id, waiter in (await log.engine.read(keeper.waiters(list(plan.runs)))).items():
        reasons.setdefault(run_id, f"run {waiter} has not ended, and needs it")
    for run_id, reason in reasons.items():
        plan.skip(run_id, reason)
    while needed := [one for one, by in needed_by.items() if by not in plan.runs or by in plan.skipped]:
        for one in needed:  # Its own children may be needed in turn.
            plan.skip(one, f"its parent {needed_by.pop(one)} could start again and repeat it; erase both")
    gone = [run_id for run_id in named if run_id not in plan.runs]
    await _plan_kept_keys(log, plan, gone, labelled)
    plan.missing = tuple(run_id for run_id in gone if run_id not in plan.purged)
    return plan


async def _plan_kept_keys(
    log: RunService, plan: Plan, gone: list[str], labelled: dict[IdempotencyKey, KeyRow]
) -> None:
    """Add the kept keys of the runs that are ``gone``, the ``labelled`` ones, and all their descendants'."""
    found = await kept_keys(log, "run", gone) | labelled
    # A purged child may have been made by ``once``, so only its own id frees its key.
    chosen = {*gone, *(run_id for key in labelled.values() if not key.parent_id for run_id in key.ended)}
    seen: set[str] = set()
    level = {*plan.runs, *gone, *(run_id for key in found.values() for run_id in key.ended)}
    while level:
        seen |= level
        for some in batched(sorted(level), _READ, strict=False):
            found |= await kept_keys(log, "parent", some)
        level = {run_id for key in found.values() for run_id in key.ended} - seen
    limit = log.engine.store.clock.wall() + plan.keep_keys
    for identity, key in found.items():
        outlives = key.kept_until > limit
        if not (outlives or key.fingerprints != BLANK or key.correlation_hash):
            continue  # It is erased already.
        for run_id, (task, state) in key.ended.items():
            plan.purged[run_id] = RunOutline(
                run_id, task, state, key.parent_id, identity[1], 0, [], [], [], []
            )
        may_free = outlives and await _may_free(log, plan, key, chosen)
        plan.kept[identity] = plan.keep_keys if may_free else None
    await _leave_stored_children(log, plan)


async def _may_free(log: RunService, plan: Plan, key: KeyRow, chosen: set[str]) -> bool:
    """Whether the erase may shorten the key's time. If it may not, note the reason in the plan."""
    reason = None
    if chosen.isdisjoint(key.ended):
        reason = "it is purged and loses its hashes, but its key stays, because other callers may share it"
        plan.left |= dict.fromkeys(key.ended, reason)
    elif not chosen.issuperset(key.ended):
        reason = f"its key stays, because the runs {', '.join(key.ended)} share it; give all their ids"
        plan.skipped |= dict.fromkeys(key.ended, reason)
    elif key.parent_id:
        state = (await log.engine.read(log.engine.store.states([key.parent_id]))).get(key.parent_id)
        if state not in (None, RunState.SUCCEEDED):
            reason = (
                f"its key stays, because its parent {key.parent_id} could repeat it; erase that run first"
            )
            plan.skipped |= dict.fromkeys(key.ended, reason)
    return reason is None


async def _leave_stored_children(log: RunService, plan: Plan) -> None:
    """Report the stored children of purged runs. Which of them ``once`` made was purged with the parent."""
    for some in batched(plan.purged, _READ, strict=False):
        for parent_id in await log.engine.read(log.engine.reads.with_children(some)):
            for child in await log.find(RunFilter(parent_id=parent_id, limit=MOST)):
                if child.row.id not in plan.runs:
                    plan.left.setdefault(child.row.id, "its parent is purged, and other callers may share it")


async def _families(log: RunService, run_ids: Iterable[str]) -> dict[str, RunOutline]:
    """Read these runs, their descendants and their parents, one generation at a time."""
    found: dict[str, RunOutline] = {}

    async def read(run_ids: Iterable[str | None]) -> list[RunOutline]:
        new = [one for one in dict.fromkeys(run_ids) if one and one not in found and is_storable(one)]
        for at in range(0, len(new), _READ):
            runs = await log.engine.read(log.engine.reads.outlines(new[at : at + _READ]))
            found.update((run.id, run) for run in runs)
        return [found[run_id] for run_id in new if run_id in found]

    level = await read(run_ids)
    while level:
        level = [child for child in await read(one for run in level for one in run.children) if child.depth]
    await read([run.parent_id for run in found.values()])
    return found


def _why_kept(run: RunOutline, parent: RunOutline | None) -> str | None:
    """Put the conditions of the statement ``purgeable`` into words."""
    if not run.state.ended:
        return f"it is {run.state}; cancel it, or wait for its end"
    if run.unsettled:
        return f"effect {run.unsettled[0]!r} is in doubt; resolve it first"
    if parent is not None and not parent.state.ended:
        return f"its parent {parent.id} has not ended"
    if parent and run.state is RunState.FAILED and undo.is_child(run.parent_id, run.idempotency_key):
        return "it is an undo that has failed; retry it first"
    return None


def _needs_children(parent: RunOutline, keep_keys: float) -> bool:
    """A repeated request restarts a failed run without children. A retry needs at least their keys."""
    if parent.state is RunState.FAILED and REQUEST_MARK in (parent.idempotency_key or ""):
        return True
    return parent.state is not RunState.SUCCEEDED and keep_keys < math.inf


async def erase(
    log: RunService, plan: Plan, progress: Callable[[int, int], object] = lambda *_: None
) -> Erasure:
    """Delete the plan's runs and no others. Descendants go first, so that a repeat finishes the work.

    ``progress`` gets the number of runs handled and their total. Once they are equal, the files are cleared.
    """
    engine, done = log.engine, len(plan.kept)
    total = done + len(plan.runs.keys() - plan.skipped.keys())
    await _erase_kept_keys(log, plan, lambda count: progress(count, total))
    purged_meanwhile: list[str] = []
    depths = {run_id: len(plan.ancestors(run_id)) for run_id in plan.runs}
    for _, level in groupby(sorted(depths, key=depths.__getitem__, reverse=True), depths.get):
        run_ids = [run_id for run_id in level if run_id not in plan.skipped]
        for at in range(0, len(run_ids), BATCH):
            some = tuple(run_ids[at : at + BATCH])
            progress(done, total)
            done += len(some)
            callers = set(some)
            shared = tuple(run_id for run_id, caller in plan.shared.items() if caller in callers)
            (outcome,) = await engine.commit(
                replace(_ERASE, run_ids=some, keep_keys=plan.keep_keys, shared=shared)
            )
            stored = await engine.read(engine.store.states(some))
            for run_id in stored:
                plan.skip(run_id, "it was changed or locked during the erase; erase it again")
            if isinstance(outcome, c.Purged) and outcome.count + len(stored) < len(some):
                purged_meanwhile += some
    if purged_meanwhile:  # Their keys still have hashes.
        await _plan_kept_keys(log, plan, purged_meanwhile, {})
        await _erase_kept_keys(log, plan, lambda _: None)
    progress(total, total)
    try:
        await engine.read(key_keeper(engine.store, "erase").wipe())
    except StoreError as error:  # The caller must still learn which runs have gone.
        return plan.outcome(f"the store's files may still hold the erased data: {error}. Then erase again")
    return plan.outcome()


async def _erase_kept_keys(log: RunService, plan: Plan, progress: Callable[[int], object]) -> None:
    """Descendants were found last and go first, because a repeat finds them through their ancestors."""
    done = 0
    for keep_keys in (None, plan.keep_keys):
        keys = [identity for identity, most in reversed(plan.kept.items()) if most == keep_keys]
        for kept in batched(keys, BATCH, strict=False):
            progress(done)
            await log.engine.commit(replace(_ERASE, keep_keys=keep_keys, kept=kept))
            done += len(kept)
