"""Somebody else's store, as a worked example: everything in dictionaries, the rules from
``effectlog.store.rules``.

A store of one's own has to do three things: hold a transaction (here a copy that replaces the original),
answer what the search for runs to claim asks, and keep what the rules changed.
"""

from __future__ import annotations

import asyncio
import copy
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from effectlog._base.model import EffectState, MarkKind, RunState
from effectlog.clock import Clock, SystemClock
from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store.protocol import Due, RunFilter, WorkerRow
from effectlog.store.rows import (
    FIRST_PLACE,
    EffectRow,
    LimitRow,
    MarkRow,
    Place,
    RunEnd,
    RunRow,
    ScheduleRow,
    StoredDoubt,
    StoredRun,
    StoredSummary,
    UnsettledEffect,
)
from effectlog.store.rules import claims
from effectlog.store.rules import rate_limits as limits
from effectlog.store.rules import runs as run_rules
from effectlog.store.rules.execute import execute, needs
from effectlog.store.sqlite.liveness import NoLiveness
from effectlog.store.working_set import KeyRow, WorkingSet, mark_id

_CLAIMABLE = (RunState.PENDING, RunState.WAITING, RunState.HELD)


@dataclass
class Database:
    """What several store objects share."""

    runs: dict[str, StoredRun] = field(default_factory=dict)
    concurrency_keys: dict[str, str | None] = field(default_factory=dict)
    keys: dict[tuple[str, str], KeyRow] = field(default_factory=dict)
    subscriptions: dict[tuple[str, str], c.Subscription] = field(default_factory=dict)
    workers: dict[str, WorkerRow] = field(default_factory=dict)
    schedules: dict[str, ScheduleRow] = field(default_factory=dict)
    waits: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Run id: those whose ends it waits for."""
    to_look_at: set[str] = field(default_factory=set)
    limits: dict[str, LimitRow] = field(default_factory=dict)

    def changed(self, commands: Sequence[c.Command], store: DictStore) -> tuple[Database, list[c.Outcome]]:
        after = copy.deepcopy(self)
        return after, [copy.deepcopy(store.perform(after, command)) for command in copy.deepcopy(commands)]


class DictStore:
    name = "dictionaries"
    keeps_context = True
    pauses_destinations = True

    def __init__(self, shared: list[Database], clock: Clock | None = None) -> None:
        self._shared = shared
        self.clock: Clock = clock or SystemClock()
        self.liveness = NoLiveness()

    async def open(self) -> None:
        self._shared = self._shared or [Database()]

    async def close(self) -> None:
        pass

    async def apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:
        self._shared[0], outcomes = self._shared[0].changed(commands, self)
        return outcomes

    def perform(self, db: Database, command: c.Command) -> c.Outcome:
        working_set = WorkingSet(self.clock.wall(), self.clock.monotonic(), self.clock.identity, keys=db.keys)
        working_set.runs = {run.row.id: run.row for run in db.runs.values()}
        working_set.marks = {mark_id(mark): mark for run in db.runs.values() for mark in run.marks}
        working_set.schedules = db.schedules  # The rules put whole rows into it, and take them out.
        working_set.limits = db.limits
        working_set.effects = {(run.row.id, e.key): e for run in db.runs.values() for e in run.effects}
        working_set.awaited_by = dict(db.waits)
        working_set.ends = dict.fromkeys(needs((command,)).ends, True)  # Those that are not stored.
        outcome = self.decide(db, working_set, command)
        self._keep(db, working_set)
        if isinstance(command, c.Claim):
            return c.Claimed(tuple(db.runs[run_id] for run_id in working_set.changed_runs), working_set.now)
        return outcome

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        match command:
            case c.Claim():
                found = self.candidates(db, working_set.now, command)
                # In the order of the claim, which a set would lose.
                working_set.changed_runs = dict.fromkeys(
                    row.id for row in run_rules.claim(working_set, command, found)
                )  # type: ignore[assignment]
            case c.Purge():
                return c.Purged(
                    len([db.runs.pop(run_id) for run_id in self.purgeable(db, working_set.now, command)])
                )
            case c.DealPlaces():
                if interval := limits.dealt_at(working_set, command):
                    rows = [run.row for run in db.runs.values() if run.row.waiting is not None]
                    waiting = [row for row in rows if row.waiting.lane is not None]  # type: ignore[union-attr]
                    waiting = [row for row in waiting if row.waiting.key == command.name]  # type: ignore[union-attr]
                    waiting.sort(key=lambda row: (row.waiting.lane, row.due_at))  # type: ignore[union-attr]
                    for place, row in enumerate(waiting, 1):
                        row.due_at = working_set.now + place * interval
                    last = [(row.waiting.lane, row.due_at) for row in waiting]  # type: ignore[union-attr]
                    limits.put_last_places(working_set, command, last)
            case c.Subscribe():
                kept = {key: s for key, s in db.subscriptions.items() if s.task not in command.tasks}
                db.subscriptions = kept | {(s.event, s.task): s for s in command.subscriptions}
            case c.ReportWorker(owner):
                before = db.workers.get(owner)
                claimed_at = command.claimed_at or (before and before.claimed_at)
                db.workers[owner] = WorkerRow(
                    owner,
                    command.worker,
                    command.host,
                    command.pid,
                    command.concurrency,
                    working_set.now,
                    claimed_at,
                    command.tasks,
                )
            case c.RemoveWorker(owner):
                db.workers.pop(owner, None)
            case _:
                return execute(working_set, command)
        return c.Done()

    def _keep(self, db: Database, working_set: WorkingSet) -> None:
        for new in working_set.new_runs:
            if new.id in db.runs:
                raise StoreError(f"a run {new.id} is there already")
            row = RunRow(new.id, new.task, RunState.PENDING, new.due_at or 0.0, waits_since=new.waits_since)
            fields = {
                name: getattr(new, name)
                for name in ("correlation_id", "parent_id", "event", "depth", "trace", "carried")
            }
            db.runs[new.id] = StoredRun(
                row, new.args, working_set.now, scope=new.scope, idempotency_key=new.idempotency_key, **fields
            )
            db.concurrency_keys[new.id] = new.concurrency_key
        for begun in working_set.begun:
            db.runs[begun.run_id].attempts.append(begun)
        for run_id, number, trace in working_set.traced:
            db.runs[run_id].attempts[number - 1].trace = trace
        for (run_id, number), found in working_set.deciders.items():
            attempt = db.runs[run_id].attempts[number - 1]
            attempt.trace = json.dumps(json.loads(attempt.trace or "{}") | found)
        for ended in working_set.ended:
            attempt = db.runs[ended.run_id].attempts[-1]
            attempt.ended_at, attempt.outcome, attempt.error = ended.ended_at, ended.outcome, ended.error
        for run_id, kind, key in working_set.removed_marks:
            marks = db.runs[run_id].marks
            marks[:] = [mark for mark in marks if (mark.kind, mark.key) != (kind, key)]
        for mark in working_set.new_marks:
            db.runs[mark.run_id].marks.append(mark)
        for run_id, _, _ in working_set.new_waits:
            db.waits[run_id] = db.runs[run_id].awaited = working_set.awaited_by[run_id]
        db.to_look_at -= {run_id for (run_id,) in working_set.seen_waits}
        for ended in working_set.just_ended():
            db.waits.pop(ended, None)
            db.to_look_at |= {run_id for run_id, awaited in db.waits.items() if ended in awaited}
        for run_id, key in working_set.changed_effects:
            effect = working_set.effects[run_id, key]
            if effect not in db.runs[run_id].effects:
                db.runs[run_id].effects.append(effect)
        for run_id in working_set.changed_runs:
            db.runs[run_id].result = working_set.runs[run_id].result or db.runs[run_id].result
            db.runs[run_id].error_fields = working_set.runs[run_id].error_fields
            working_set.runs[run_id].result = working_set.runs[run_id].error_fields = None
        used = {(run.scope, run.idempotency_key) for run in db.runs.values()}
        for key in [key for key in db.keys if key not in used]:
            del db.keys[key]

    def candidates(self, db: Database, now: float, command: c.Claim) -> list[str]:
        search = claims.candidates(command)
        try:
            question = next(search)
            while True:
                question = search.send(self.answer(db, now, question))
        except StopIteration as done:
            return list(done.value)

    def answer(self, db: Database, now: float, question: claims.Question) -> list[claims.Row]:
        numbered = [(seq, run.row) for seq, run in enumerate(db.runs.values())]
        ours = [(seq, row) for seq, row in numbered if row.task in question.names]
        running = [row for _, row in ours if row.state is RunState.RUNNING]
        busy = {key for row in running if (key := db.concurrency_keys[row.id]) is not None}
        match question:
            case claims.CountRunning():
                return [(len(running),)]
            case claims.BusyKey():
                return [(key,) for key in busy if key == db.concurrency_keys[question.run_id]]
            case claims.FindDue():
                return self.due_rows(now, ours, suspects=question.suspects)
            case claims.FindDueKeyed():
                keys: dict[str, list[claims.Row]] = {}
                for found in self.due_rows(now, ours, suspects=True):
                    key = db.concurrency_keys[found[0]]
                    keys.setdefault(key if key is not None else f"none {found[0]}", []).append(found)
                first = [rows[0] for key, rows in keys.items() if key not in busy]
                wanted = [row for row in first if question.suspects or row[3] < c.SUSPECT_CRASHES]
                return wanted[: question.limit]

    def due_rows(self, now: float, rows: list[tuple[int, RunRow]], *, suspects: bool) -> list[claims.Row]:
        due = [(seq, row) for seq, row in rows if row.state in _CLAIMABLE and row.due_in(now) <= 0]
        found = [(row.id, row.due_at, seq, row.crashes) for seq, row in due]
        found.sort(key=lambda row: row[1:3])
        return [row for row in found if suspects or row[3] < c.SUSPECT_CRASHES]

    def purgeable(self, db: Database, now: float, command: c.Purge) -> list[str]:
        found = [
            run.row.id
            for run in db.runs.values()
            if run.row.finished_at is not None
            and run.row.finished_at <= now - command.older_than
            and run.row.state in command.states
            and (command.run_ids is None or run.row.id in command.run_ids)
            and not self.doubts(run)
            and not any(run.row.id in awaited for awaited in db.waits.values())
            and not (run.parent_id in db.runs and not db.runs[run.parent_id].row.state.ended)
        ]
        return found[: command.limit]

    def doubts(self, run: StoredRun) -> bool:
        return any(effect.unsettled for effect in run.effects)

    async def changed(self) -> None:
        await asyncio.sleep(0.01)

    async def get(self, run_id: str) -> StoredRun | None:
        return copy.deepcopy(self._shared[0].runs.get(run_id))

    async def summary(self, run_id: str) -> StoredSummary | None:
        run = await self.get(run_id)
        return None if run is None else self.summary_of(run)

    async def find(self, query: RunFilter) -> list[StoredSummary]:
        ids = list(self._shared[0].runs)
        if query.before and query.before not in ids:
            nearest = max((run_id for run_id in ids if run_id < query.before), default=None)
            ids = [] if nearest is None else ids[: ids.index(nearest) + 1]
        older = ids[: ids.index(query.before)] if query.before in ids else ids
        runs = [self._shared[0].runs[run_id] for run_id in reversed(older)]
        wanted = [run for run in runs if self.meets(run, query)]
        return copy.deepcopy([self.summary_of(run) for run in wanted[: query.limit]])

    def meets(self, run: StoredRun, query: RunFilter) -> bool:
        path = run.row.error.type if run.row.error else ""
        return (
            query.state in (None, run.row.state)
            and query.task in (None, run.row.task)
            and query.idempotency_key in (None, run.idempotency_key)
            and query.correlation_id in (None, run.correlation_id)
            and query.parent_id in (None, run.parent_id)
            and query.error in (None, path, path.rpartition(".")[2])
            and (query.since is None or query.since <= run.created_at)
            and (query.until is None or run.created_at < query.until)
        )

    def summary_of(self, run: StoredRun) -> StoredSummary:
        running = run.row.state is RunState.RUNNING
        return StoredSummary(
            run.row,
            run.created_at,
            run.idempotency_key,
            run.correlation_id,
            run.parent_id,
            worker=run.attempts[-1].worker if running else None,
            running_since=run.attempts[-1].started_at if running else None,
            attempts=len(run.attempts),
            requests=sum(effect.requests for effect in run.effects),
            completed=sum(effect.state is EffectState.COMPLETED for effect in run.effects),
            unsettled=[UnsettledEffect(e.run_id, e.key, e.executing) for e in run.effects if e.unsettled],
        )

    async def unsettled(
        self, limit: int, *, after: Place | None = None, operation_id: str | None = None
    ) -> list[StoredDoubt]:
        runs = self._shared[0].runs.values()
        found = [
            StoredDoubt(run.row, effect, run.idempotency_key, run.correlation_id)
            for run in runs
            for effect in run.effects
            if effect.unsettled
        ]
        later = [doubt for doubt in found if doubt.place > (after or FIRST_PLACE)]
        wanted = [doubt for doubt in later if operation_id in (None, doubt.effect.operation_id)]
        return copy.deepcopy(sorted(wanted, key=lambda doubt: doubt.place)[:limit])

    async def outcomes(
        self, limit: int, since: float, until: float, *, after: tuple[str, str] = ("", "")
    ) -> list[EffectRow]:
        effects = [effect for run in self._shared[0].runs.values() for effect in run.effects]
        found = [
            effect
            for effect in effects
            if (effect.run_id, effect.key) > after
            and (
                effect.state is EffectState.FAILED
                or effect.generation > 0
                or (effect.state is EffectState.COMPLETED and since <= (effect.finished_at or 0.0) < until)
            )
        ]
        return copy.deepcopy(sorted(found, key=lambda effect: (effect.run_id, effect.key))[:limit])

    async def ids_with(self, part: str, limit: int) -> list[str]:
        ids = [run_id for run_id in self._shared[0].runs if run_id.startswith(part) or run_id.endswith(part)]
        return ids[:limit]

    async def task_names(self) -> list[str]:
        return list({run.row.task for run in self._shared[0].runs.values()})

    async def states(self, run_ids: Sequence[str]) -> dict[str, RunState]:
        return {
            run_id: self._shared[0].runs[run_id].row.state
            for run_id in run_ids
            if run_id in self._shared[0].runs
        }

    async def ends(self, run_ids: Sequence[str]) -> dict[str, RunEnd | None]:
        runs = {run_id: self._shared[0].runs.get(run_id) for run_id in run_ids}
        return {
            run_id: RunEnd(run.row.state, run.result, run.row.error, run.error_fields) if run else None
            for run_id, run in runs.items()
            if run is None or run.row.state.settled
        }

    async def due(self, tasks: Sequence[str]) -> Due:
        rows = [run.row for run in self._shared[0].runs.values()]
        now = self.clock.wall()
        waits = [r.due_in(now) for r in rows if r.state in _CLAIMABLE and r.task in tasks]
        next_in = min((wait for wait in waits if wait > 0), default=None)
        return Due(any(wait <= 0 for wait in waits), next_in, tuple(self._shared[0].to_look_at))

    async def owners(self) -> dict[str, str]:
        rows = [run.row for run in self._shared[0].runs.values()]
        return {row.owner: row.lease_clock for row in rows if row.owner is not None}

    async def lapsed(self, dead_owners: frozenset[str]) -> list[RunRow]:
        working_set = WorkingSet(self.clock.wall(), self.clock.monotonic(), self.clock.identity)
        rows = [run.row for run in self._shared[0].runs.values() if run.row.state is RunState.RUNNING]
        return copy.deepcopy([row for row in rows if working_set.lapsed(row, dead_owners)])

    async def subscriptions(self, event: str) -> list[c.Subscription]:
        return [found for (of, _), found in sorted(self._shared[0].subscriptions.items()) if of == event]

    async def schedules(self) -> list[ScheduleRow]:
        runs = self._shared[0].runs
        return [
            replace(row, last_state=runs[row.last_run].row.state if row.last_run in runs else None)
            for row in self._shared[0].schedules.values()
        ]

    async def limits(self) -> list[LimitRow]:
        return copy.deepcopy([*self._shared[0].limits.values()])

    async def workers(self) -> list[WorkerRow]:
        return list(self._shared[0].workers.values())

    async def questions(self) -> list[MarkRow]:
        live = [run for run in self._shared[0].runs.values() if not run.row.state.ended]
        over = {
            (m.run_id, m.key) for run in live for m in run.marks if m.kind in (MarkKind.ANSWER, MarkKind.VOID)
        }
        asked = [mark for run in live for mark in run.marks if mark.kind is MarkKind.QUESTION]
        return sorted((m for m in asked if (m.run_id, m.key) not in over), key=lambda mark: mark.at)

    async def health(self) -> dict[str, object]:
        return {"states": Counter(run.row.state.value for run in self._shared[0].runs.values())}
