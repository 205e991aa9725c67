"""Stores that each miss one guarantee, as adapters in the field have."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatch
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from effectlog._base.model import EffectState, Policy, RunState
from effectlog.store import commands as c
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import EffectRow, RunEnd, StoredDoubt, StoredRun, StoredSummary
from support.dict_store import Database, DictStore

if TYPE_CHECKING:
    from effectlog.store.working_set import WorkingSet


class ForgetsOwners(DictStore):
    """Stores neither owner nor lease: a running run is anybody's."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.Claim):
            for row in working_set.runs.values():
                if row.state is RunState.RUNNING:
                    row.state = RunState.PENDING
        return super().decide(db, working_set, command)

    async def get(self, run_id: str) -> StoredRun | None:
        stored = await super().get(run_id)
        if stored is not None:
            stored.row.owner, stored.row.lease_expires, stored.row.lease_clock = None, 0.0, ""
        return stored


class SharesRunningRuns(ForgetsOwners):
    """Stores the owner and never looks at it."""

    async def get(self, run_id: str) -> StoredRun | None:
        return await DictStore.get(self, run_id)


class IgnoresFences(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        fence = getattr(command, "fence", None)
        if fence is not None and fence.run_id in working_set.runs:
            command = replace(command, fence=self._newest(working_set, fence))  # type: ignore[call-arg,type-var]
        if isinstance(command, c.Renew):
            command = replace(
                command, fences=tuple(self._newest(working_set, fence) for fence in command.fences)
            )
        return super().decide(db, working_set, command)

    def _newest(self, working_set: WorkingSet, fence: c.Fence) -> c.Fence:
        return (
            c.Fence(fence.run_id, working_set.runs[fence.run_id].attempt)
            if fence.run_id in working_set.runs
            else fence
        )


class ReusesFences(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.Claim) and command.run_id in working_set.runs:
            working_set.runs[command.run_id].attempt = 0
        return super().decide(db, working_set, command)


class RenewsLapsedLeases(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.Renew):
            for fence in command.fences:
                if fence.run_id in working_set.runs:
                    working_set.runs[fence.run_id].lease_expires = working_set.lease_now + 1
        return super().decide(db, working_set, command)


class NeverLapses(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        working_set.lease_now = 0.0
        return super().decide(db, working_set, command)


class AcceptsUnseen(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.StartEffect):
            effect = working_set.effects.get((command.fence.run_id, command.key))
            command = replace(command, seen=effect.version if effect else 0)
        return super().decide(db, working_set, command)


class OverwritesResults(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.FinishEffect):
            effect = working_set.effects.get((command.fence.run_id, command.key))
            if effect is not None and effect.state is EffectState.COMPLETED:
                effect.state, effect.open_requests = EffectState.STARTED, 1
        return super().decide(db, working_set, command)


class DropsLateOutcomes(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.FinishEffect):
            run = working_set.runs.get(command.fence.run_id)
            if run is not None and run.attempt != command.fence.attempt:
                return c.Refused(c.Refusal.NOT_OWNER)
        return super().decide(db, working_set, command)


class KeepsTheFirstHorizon(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        effect = (
            working_set.effects.get((command.fence.run_id, command.key))
            if isinstance(command, c.StartEffect)
            else None
        )
        before = effect.first_request if effect else None
        outcome = super().decide(db, working_set, command)
        if effect is not None and before is not None:
            effect.first_request = before
        return outcome


class EndsOverDoubt(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.EndAttempt):
            for effect in working_set.unsettled(command.fence.run_id):
                effect.policy = Policy.RESEND
        return super().decide(db, working_set, command)


class SettlesUnderTheOwner(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.SettleEffect) and command.run_id in working_set.runs:
            owner = working_set.runs[command.run_id].owner
            command = replace(command, dead_owners=frozenset({owner} if owner else ()))
        return super().decide(db, working_set, command)


class ForgetsKeys(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.CreateRuns):
            command = replace(command, idempotency_key=None)
        return super().decide(db, working_set, command)


class TicksForEverybody(DictStore):
    """Makes the runs of a tick for whoever asks, and not for the first alone."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.Tick) and command.task in db.schedules:
            command = replace(command, seen=db.schedules[command.task].seen)
        return super().decide(db, working_set, command)


class ForgetsDeadLetters(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.EndAttempt):
            command = replace(command, on_dead=None)
        return super().decide(db, working_set, command)


class ForgetsWhoWaits(DictStore):
    """Ends runs without a word to those that wait for them."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        outcome = super().decide(db, working_set, command)
        if working_set.just_ended():
            db.waits.clear()
        return outcome


class PurgesDoubt(DictStore):
    def doubts(self, run: StoredRun) -> bool:
        return False


class AppliesOneByOne(DictStore):
    async def apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:
        outcomes = []
        for command in commands:
            outcomes += await super().apply([command])
        return outcomes


class IgnoresLimits(DictStore):
    def candidates(self, db: Database, now: float, command: c.Claim) -> list[str]:
        names = {name for task in command.tasks for name in task.names}
        rows = [run.row for run in db.runs.values() if run.row.task in names and run.row.due_in(now) <= 0]
        found = [row.id for row in sorted(rows, key=lambda row: row.due_at) if row.state is RunState.PENDING]
        return [command.run_id] if command.run_id is not None else found[: command.limit]


class IgnoresRates(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.StartEffect):
            command = replace(command, limit=None)
        return super().decide(db, working_set, command)


class ForgetsPausedLimits(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.ForgetLimit):
            db.limits.pop(command.name, None)
        return super().decide(db, working_set, command)


class SkipsIdleLimits(DictStore):
    """Takes a shortcut if the rate limit's times have passed, and so misses an outage."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        idle = all(row.paused_until < working_set.lease_now for row in db.limits.values())
        if isinstance(command, c.StartEffect) and idle:
            command = replace(command, limit=None)
        return super().decide(db, working_set, command)


class DropsRequestedPauses(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        for row in db.limits.values():
            row.asked_until = 0.0
        return super().decide(db, working_set, command)


class ParksAfterAResume(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.EndAttempt) and command.wait is not None:
            command = replace(command, wait=replace(command.wait, stopped=False))
        return super().decide(db, working_set, command)


class ClaimsEarly(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.Claim):
            working_set.now += 1e9
        return super().decide(db, working_set, command)


class StopsAtStrangers(DictStore):
    """Looks at a page of due runs, of whatever task, and only then at which of them it may take."""

    def candidates(self, db: Database, now: float, command: c.Claim) -> list[str]:
        rows = sorted((run.row for run in db.runs.values()), key=lambda row: row.due_at)
        page = {row.id for row in [row for row in rows if row.state is RunState.PENDING][: command.limit]}
        return [run_id for run_id in super().candidates(db, now, command) if run_id in page]


class KnowsTwoFilters(DictStore):
    """Leaves the filters that it does not know unheeded, so that a list has too many runs."""

    def meets(self, run: StoredRun, query: RunFilter) -> bool:
        return super().meets(run, RunFilter(query.state, query.task))


class TakesPartsForPatterns(DictStore):
    async def ids_with(self, part: str, limit: int) -> list[str]:
        return [run_id for run_id in self._shared[0].runs if fnmatch(run_id, f"*{part.replace('%', '*')}*")]


class ForgetsTheSizeOfResults(DictStore):
    """A list of large results is taken for small, and read into memory as a whole."""

    async def find_whole(self, query: RunFilter, most: int) -> list[StoredRun] | list[StoredSummary]:
        found = await self.find(query)
        whole = await self.get_many([run.row.id for run in found])
        for summary, run in zip(found, whole, strict=True):
            summary.size = len(run.args)
        return whole if sum(run.size for run in found) <= most else found

    async def get_many(self, run_ids: Sequence[str]) -> list[StoredRun]:
        return [run for run_id in run_ids if (run := await self.get(run_id)) is not None]


class ListsNewestDoubtsFirst(DictStore):
    """Pages of an order of their own: what goes on from the last of a page misses the others."""

    async def unsettled(self, limit: int, **wanted: Any) -> list[StoredDoubt]:
        return list(reversed(await super().unsettled(10_000, **wanted)))[:limit]


class ListsNewOutcomesAlone(DictStore):
    """What failed before that time is left out, and so is the money that nobody knows of."""

    async def outcomes(self, limit: int, since: float, until: float, **wanted: Any) -> list[EffectRow]:
        found = await super().outcomes(limit, since, until, **wanted)
        return [effect for effect in found if effect.state is EffectState.COMPLETED]


class AsksNobody(DictStore):
    """Starts what a person should have approved first."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.StartEffect):
            working_set.runs[command.fence.run_id].asked = False
            command = replace(command, question=None)
        return super().decide(db, working_set, command)


class ForgetsUndos(DictStore):
    """Keeps only the marks that a ``Mark`` command asks for."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        outcome = super().decide(db, working_set, command)
        if not isinstance(command, c.Mark):
            for mark in list(working_set.new_marks):
                working_set.remove_mark(mark)
        return outcome


class TellsEndsWithoutResults(DictStore):
    """Takes a found run's end from its row, which has no result, so every repeat returns None."""

    def perform(self, db: Database, command: c.Command) -> c.Outcome:
        outcome = super().perform(db, command)
        if isinstance(outcome, c.Created) and command.wants_end and not outcome.created:
            state = db.runs[outcome.run_ids[0]].row.state
            return replace(outcome, end=RunEnd(state) if state.ended else None)
        return outcome


class ClaimsWithoutContext(DictStore):
    """Stores the carried values and leaves them out of a claim, so an attempt runs for the default tenant."""

    def perform(self, db: Database, command: c.Command) -> c.Outcome:
        outcome = super().perform(db, command)
        if isinstance(outcome, c.Claimed):
            return replace(outcome, runs=tuple(replace(run, carried=None) for run in outcome.runs))
        return outcome


class KeepsOldErrorFields(DictStore):
    """Writes a run's error fields as it writes a result: None leaves the stored ones."""

    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        outcome = super().decide(db, working_set, command)
        for run_id in working_set.changed_runs:
            row = working_set.runs[run_id]
            row.error_fields = row.error_fields or db.runs[run_id].error_fields
        return outcome


class DropsTheFieldsOfEffects(DictStore):
    def decide(self, db: Database, working_set: WorkingSet, command: c.Command) -> c.Outcome:
        if isinstance(command, c.FinishEffect):
            command = replace(command, error_fields=None)
        return super().decide(db, working_set, command)


class BuriesTheLiving(DictStore):
    """Takes every other process's owner for dead."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.liveness.dead = partial(self.liveness.dead, rebooted=True)
