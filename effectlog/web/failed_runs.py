"""Decides whether a request's failed run may be tried again by a repeat, and restarts it."""

from __future__ import annotations

from collections.abc import Callable

from effectlog._base.error_info import wraps
from effectlog._base.model import EffectState, RunState
from effectlog._core.attempt.once_marks import joined_runs
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.runs.run import Run, as_own_error, is_caused_by, results_of
from effectlog._core.runs.service import RunService
from effectlog.errors import EffectConflict, RunFailed
from effectlog.store import commands as c
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import RunEnd, StoredRun
from effectlog.store.rules.undo import begun_mark, handles_failure, is_notice

_MOST_CHILDREN = 20


class RequestRuns:
    """The runs of one request. ``is_final`` says whether the application has a response for a failure."""

    def __init__(self, is_final: Callable[[RunFailed, TaskSpec], bool]) -> None:
        self._is_final = is_final
        self.seen: set[str] = set()
        """The first two runs. A response must not speak for the whole request if it has several."""
        self.without_effect: set[str] = set()
        self.outages: dict[str, int] = {}
        """The last attempt of each run that a repeat may restart."""

    async def resume(self, service: RunService, run: Run[object], task: TaskSpec) -> bool:
        """Restart the run if an outage or a doubt has failed it. The store accepts one concurrent repeat."""
        await self.failure(service, run, task)
        self.without_effect.discard(run.id)
        if (attempt := self.outages.pop(run.id, None)) is None:
            return False
        (outcome,) = await service.engine.commit(c.RetryRun(run.id, failed_in=attempt))
        return isinstance(outcome, c.RunMoved)

    async def failure(self, service: RunService, run: Run[object], task: TaskSpec) -> RunFailed | None:
        """Note what the run has left behind, and return its error. Return None if it isn't failed now."""
        row = (await service.summary(run.id)).row
        if row.state is not RunState.FAILED:
            return None
        made = await service.find(RunFilter(parent_id=run.id, limit=_MOST_CHILDREN))
        children = [one for one in made if not is_notice(run.id, one.idempotency_key)]
        stored = await service.stored(run.id)
        if (stored.row.state, stored.row.attempt) != (row.state, row.attempt):
            return None  # A retry came between the reads.
        try:
            results_of([run], [RunEnd(row.state, None, stored.row.error, stored.error_fields)])
        except RunFailed as error:
            failed = error
        handlers = [one for one in children if handles_failure(one)]
        has_others = len(made) == _MOST_CHILDREN or len(children) > min(len(handlers), 1)
        created = has_others or joined_runs(stored.marks, service.codec)
        if not created and _failed_on_not_applied(stored):
            self.without_effect.add(run.id)
        if run.id in self.without_effect or doubts_behind(failed) is not None:
            handled = handlers or task.on_dead or begun_mark(stored.marks)  # A handler may be purged.
            gave_up = any(is_caused_by(failed, kind) for kind in task.retry.give_up_on)
            if not (handled or gave_up or self._is_final(failed, task)):
                self.outages[run.id] = row.attempt
        return failed


def doubts_behind(failed: RunFailed) -> list[str] | None:
    """Name the effects whose doubt has stopped a call with other values. Return None for other failures."""
    return vars(as_own_error(failed)).get("_in_doubt") if is_caused_by(failed, EffectConflict) else None


def _failed_on_not_applied(run: StoredRun) -> bool:
    """Whether no request was applied, and the run's error is that of a request, or wraps it."""
    if (error := run.row.error) is None or run.damage is not None:
        return False
    for one in run.effects:
        decided_later = one.resolved_by and (one.finished_at or 0) > (run.row.finished_at or 0)
        final = one.final and (one.attempt == run.row.attempt or not run.row.needs_call)
        if one.state is not EffectState.FAILED or final or one.late_attempt is not None or decided_later:
            return False
    return any(wraps(error, one.error) for one in run.effects if one.attempt == run.row.attempt)
