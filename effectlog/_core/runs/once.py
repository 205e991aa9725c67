"""The steps of ``once`` inside an attempt: create or find the run, execute it if it is free, and wait."""

from __future__ import annotations

import math
from collections.abc import Mapping
from concurrent import futures
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from effectlog._base.model import AttemptOutcome, MarkKind, RunState
from effectlog._base.stored_phrases import TO_TASK
from effectlog._core import telemetry
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.body import running_loop, running_task
from effectlog._core.attempt.calls import InFlight
from effectlog._core.attempt.once_marks import fact_key, fact_value, read_fact, spellings
from effectlog._core.attempt.writes import post_mark
from effectlog._core.context import CallersTransaction, hooks
from effectlog._core.decorators.spec import ErrorTypes, TaskSpec
from effectlog._core.decorators.task import bound, options_of, spec_of, with_ignored_args
from effectlog._core.decorators.watcher import current_watcher
from effectlog._core.effects.approvals import approved_without
from effectlog._core.effects.children import RunWait, refuse_ancestors
from effectlog._core.effects.determinism.divergence import before_step, check_run
from effectlog._core.effects.determinism.earlier_steps import run_step, run_steps
from effectlog._core.effects.determinism.fail_over import Step, caught_errors
from effectlog._core.effects.determinism.fallbacks import MayHaveActed, tag
from effectlog._core.effects.loaded_rows import loaded
from effectlog._core.effects.sync_or_async import Join, Read, run_async, run_blocking
from effectlog._core.execution.end_warnings import warn_of_kept_failure
from effectlog._core.execution.inline_child import Take
from effectlog._core.execution.undo import undo_task
from effectlog._core.runs.child_steps import RunExists
from effectlog._core.runs.enqueue import Enqueuer, refuse_repeat
from effectlog._core.runs.moved_tasks import NewCall
from effectlog._core.runs.run import (
    Run,
    as_own_error,
    if_purged,
    is_caused_by,
    note_replay,
    note_undo,
    results_of,
)
from effectlog._core.runs.run_here import (
    LOOK_INTERVAL,
    claimable_in,
    found_success,
    is_undone,
    restart_of,
    trace_joined,
)
from effectlog._core.runs.service import RunService
from effectlog._core.runs.undo import undo_of
from effectlog._core.telemetry.settings import Traced
from effectlog.errors import (
    NEVER_RETRIED,
    ConfigurationError,
    EffectConflict,
    EffectRejected,
    RunFailed,
)
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.protocol import Store
from effectlog.store.rows import AttemptRow, MarkRow, RunEnd

_PARKED = (AttemptOutcome.WAITED, AttemptOutcome.HELD)
_LONGEST_UNATTENDED = 600.0
"""Seconds between attempts of a caller whose worker doesn't have the task, and so won't notice its run."""


class _ExecutingWait(RunWait):
    """A wait for one run, which executes that run whenever it can be claimed."""

    def __init__(
        self, attempt: Attempt, what: str, run_ids: tuple[str, ...], service: RunService, task: TaskSpec
    ) -> None:
        super().__init__(attempt, what, run_ids)
        self._service = service
        self._spec = task
        self._inline_child: InFlight | None = None
        self._waited = False
        """Whether this call has waited for the run, instead of finding that it had ended."""
        self._unattended = bool(task.ignore) or not attempt.host.takes_up(task.name)
        self._backoff = min(2.0 ** min(attempt.fence.attempt - 1, 10), _LONGEST_UNATTENDED)
        if self._unattended:
            self.look_in = self._backoff

    @cached_property
    def _callers(self) -> tuple[CallersTransaction, ...]:
        """The transaction that a sync body has open. Only an inline child minds: parking rolls it back."""
        if hooks.around_once is None or running_loop() is not None:
            return ()
        with hooks.around_once(self.attempt.runtime, self._spec.name) as transaction:
            return () if transaction is None else (transaction,)

    async def begin(self) -> None:
        (run_id,) = self.run_ids
        if self.attempt.marks.end_of(run_id) is None:
            self.work(self.run_ids)
            if self._unattended:  # The body may park the run before the first look, in every attempt.
                _, self._inline_child = await Take(self.attempt, self._spec, run_id, (), self._callers)

    async def look(self, run_ids: tuple[str, ...]) -> dict[str, RunEnd]:
        while True:
            if self._inline_child is not None:
                self._waited = True
                self.work(run_ids)
                for transaction in self._callers:
                    while futures.wait([self._inline_child.over()], LOOK_INTERVAL).not_done:
                        transaction.check(*run_ids)
                    transaction.check(*run_ids)
                await Join(self._inline_child, self.what)
                self._inline_child = None
            if (ignored_args := self._spec.ignored_args) is not None and ignored_args.end is not None:
                return dict.fromkeys(run_ids, ignored_args.end)
            if (ended := await super().look(run_ids)) or not await self._take(*run_ids):
                return ended

    async def _take(self, run_id: str) -> bool:
        """Begin an attempt of the run here. Return False if it isn't due, or its task has no room."""
        attempt, task = self.attempt, self._spec
        attempt.check_open()
        self._waited = True
        due_in = await _ClaimableIn(attempt, self._service, run_id, task)
        if self._unattended:
            self.look_in = due_in if 0 < due_in < math.inf else self._backoff
        if due_in == 0:
            attempt.check_open()
            _, self._inline_child = await Take(attempt, task, run_id, (), self._callers)
        return self._inline_child is not None


class OnceCall(_ExecutingWait):
    """One call of ``once``, or of ``log.run``, inside an attempt. ``task`` has the key among its options."""

    schema: str | None = None
    """An async caller's schema of django-tenants."""
    _run: Run[Any]
    _found: RunEnd | None = None
    """The run's end, if the transaction that found the key reported a success."""

    def __init__(
        self,
        attempt: Attempt,
        what: str,
        enqueuer: Enqueuer,
        task: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        task = with_ignored_args(task, args, kwargs)
        super().__init__(attempt, what, (), enqueuer.service, spec_of(task))
        key = options_of(task).idempotency_key
        if key is None:
            raise ConfigurationError(
                f"{what} inside run {attempt.run_id} needs a run key: without one, each attempt "
                "would make another run. Write task.once(key, ...), or call the function directly to make "
                "it part of this run"
            )
        if self._spec.by_caller and attempt.task.is_patient:
            self._spec = replace(self._spec, retry=attempt.task.retry)
        self._run_key = key
        self._facts = [fact_key(name, spelled) for spelled in spellings(key) for name in self._spec.names]
        if attempt.journal.stand_ins:
            attempt.journal.refuse_stand_ins((args, kwargs))
        self._enqueuer = enqueuer
        self._call = task, args, kwargs

    def make(self, *, is_async: bool) -> Any:
        """Return the run's result, or a coroutine that does."""
        self._is_async, self._maker, self._handled = is_async, running_task(), self.attempt.body.handled()
        if not is_async:
            return run_blocking(self.attempt, self._result())
        coroutine = run_async(self.attempt, self._result)
        self.attempt.body.unawaited[id(self)] = (self.what, coroutine)  # Removed when it is awaited.
        return coroutine

    async def _result(self) -> Any:
        self.attempt.body.unawaited.pop(id(self), None)
        self.attempt.body.note_caller()
        self.attempt.check_open()
        step = Step(*run_step(self._spec.name, self._run_key), self._spec.name, False, self._spec.is_harmless)
        if not self._spec.after_doubt:
            await self._note_step(step)
        if (earlier := self.attempt.journal.earlier_steps) is not None:
            for key in run_steps(self._spec.name, self._run_key):
                earlier.note_reached(key)
        (end,) = await self.ends()
        if not self._waited:
            note_replay(self._run, self._spec, acted_on=not self.attempt.marks.is_unrecorded(self._run.id))
        await self._await_undo()
        try:
            return await loaded(self.attempt, results_of([self._run], [end])[0])
        except RunFailed as failed:
            self.attempt.host.live_errors.pass_frames(failed)
            if self._spec.ignore and is_caused_by(failed, EffectConflict):  # A fallback could pay twice.
                raise self.attempt.misuse(as_own_error(failed)) from None
            await self._note_failure(step, failed, end)
            if self._spec.by_caller and self._spec.is_patient:
                hopeless: ErrorTypes = (*NEVER_RETRIED, *self.attempt.task.retry.give_up_on)
                restarts = not any(is_caused_by(failed, kind) for kind in hopeless)
                self.attempt.errors.restarts[self._run.id] = restarts
            raise

    async def _check_divergence(self, exists: RunExists | None = None) -> None:
        if self.attempt.journal.earlier_steps is not None and not self._spec.after_doubt:
            await check_run(self.attempt, self._spec.name, self._run_key, self._is_async, exists)

    async def _note_step(self, step: Step) -> None:
        """Stop a fallback for a lost answer, and record the errors that the call goes on from."""
        attempt, handled, self._handled = self.attempt, self._handled, None
        handled = attempt.body.handled(handled)
        if handled is not None or attempt.calls.given_up:
            new = [] if step.is_harmless or self._has_begun(step.key) else [step.key]
            if (stop := await before_step(attempt, new, step.what, handled)) is not None:
                stop()
        if attempt.errors.caught is not None:
            attempt.errors.caught.note_step(step, TO_TASK.format(task=step.name), handled)

    def _has_begun(self, key: str) -> bool:
        """Whether the run may have applied something already, so that this call only repeats it."""
        attempt, earlier, caught = (
            self.attempt,
            self.attempt.journal.earlier_steps,
            self.attempt.errors.caught,
        )
        if caught is not None and key in caught.failures:
            return key in caught.runs_in_doubt
        is_called = any(attempt.marks.has_reached(MarkKind.FACT, fact) for fact in self._facts)
        return is_called or (earlier is not None and earlier.has_begun(key))

    async def _note_failure(self, step: Step, failed: RunFailed, end: RunEnd) -> None:
        attempt, caught, run_id = self.attempt, caught_errors(self.attempt), self._run.id
        tag(attempt, failed, step.key)
        restarts = run_id if self._spec.restarts_after(end.error) else None
        caught.note_failure(step, self._maker, is_new=attempt.marks.is_unrecorded(run_id), run_id=restarts)
        if await MayHaveActed(attempt, run_id):
            caught.runs_in_doubt.add(step.key)

    async def _await_undo(self) -> None:
        """Wait for the failed run's undo, so that the caller's next step doesn't precede it."""
        attempt = self.attempt
        fact = attempt.marks.rows.get(forms.UNDO_OF.id(self._run.id))
        if fact is not None:
            attempt.marks.note_reached(MarkKind.FACT, fact.key)
            undo = attempt.runtime.codec.decode(fact.value or b"")
            wait = _ExecutingWait(attempt, self.what, (undo,), self._service, undo_task(self._spec))
            (end,) = await wait.ends()
            note_undo(self._run, end.state)

    async def look(self, run_ids: tuple[str, ...]) -> dict[str, RunEnd]:
        if self._found is not None:
            return {self._run.id: self._found}
        while True:
            ended = await super().look(run_ids)
            if not (self._is_untried(ended.get(self._run.id)) and await self._take_again(failed=True)):
                return ended

    def _is_untried(self, end: RunEnd | None) -> bool:
        """Whether only another call's ignored arguments have failed. An attempt's calls share an outcome."""
        attempt, own, run_id = self.attempt, self._spec.ignored_args, self._run.id
        if own is None or own.end is not None or end is None or end.state is not RunState.FAILED:
            return False
        calls = sum(run_id in one.unfinished for one in attempt.suspended.awaited())
        return calls <= 1 and attempt.marks.end_of(run_id) is None

    async def learn(self, ended: Mapping[str, RunEnd]) -> None:
        """Record the undo's id before the failure, so that the wait for the undo follows without a gap."""
        failed = any(end.state is RunState.FAILED for end in ended.values())
        if failed and self._spec.undoes:
            undo = await _FindUndo(self.attempt, self._service, self._run.id)
            if undo is not None:
                self._remember(forms.UNDO_OF.key(self._run.id), undo)
        await super().learn(ended)

    async def begin(self) -> None:
        attempt = self.attempt
        marks = (attempt.marks.rows.get((MarkKind.FACT, key)) for key in self._facts)
        fact = next(filter(None, marks), None)
        if fact is None:
            exists = RunExists(attempt, self._service, self._spec.names, self._run_key)
            # Only a call resumes a run with ``ignore=``.
            await self._check_divergence(None if self._spec.ignore else exists)
            is_approved = approved_without(attempt, run_step(self._spec.name, self._run_key)[0])
            if (watcher := current_watcher.get()) is not None and not is_approved:  # One question is enough.
                await watcher.before_once(self._spec.name, fact_key(self._spec.name, self._run_key))
            await self._create_or_find()
            if self._found is None:
                await self._restart()
            return
        # A resumed run only repeats its earlier calls. This attempt's own facts have no time yet.
        previous = _previous(attempt)
        self._waited = bool(fact.at) and previous is not None and previous.outcome in _PARKED
        insists = attempt.marks.has_reached(MarkKind.FACT, fact.key)  # A loop of the body tries again.
        attempt.marks.note_reached(MarkKind.FACT, fact.key)
        run_id, fingerprints = read_fact(fact, attempt.runtime.codec)
        self._waited &= run_id not in attempt.marks.lifted
        command = self._enqueuer.command(
            *self._call, None, None, called=True, replayed=True, schema=self.schema
        )
        self._run = self._enqueuer.handle(
            self._spec, command, c.Created((run_id,), False, fingerprints), None
        )
        self.run_ids, self.if_purged = (run_id,), if_purged([self._run])
        await super().begin()
        await self._restart()
        end = attempt.marks.end_of(run_id)
        if insists and end and end.state is RunState.FAILED and self._spec.restarts_after(end.error):
            warn_of_kept_failure(attempt, self.what, self._spec.name, run_id)

    async def _restart(self) -> None:
        """Restart a failed run of ``retry="caller"``, unless the calling run has recorded that failure."""
        attempt, run = self.attempt, self._run
        if not self._spec.by_caller or self._waited or self._inline_child is not None:
            return
        # A retry loop of the body calls again. A concurrent call must keep the failure that it has just read.
        if attempt.calls.under_way == 1 and attempt.marks.is_unrecorded(run.id):
            attempt.marks.forget_failure(run.id)
        if attempt.marks.end_of(run.id) is None:
            await self._take_again(failed=False)

    async def _take_again(self, *, failed: bool) -> bool:
        """Restart the run if it has failed, and begin its attempt here. Return whether a call may."""
        attempt, run = self.attempt, self._run
        self.work(self.run_ids)
        if (restart := await _FindRestart(attempt, self._service, run, self._spec, failed)) is None:
            return False
        try:
            await self._check_divergence()
        except EffectRejected:
            return False  # The task gets the run's earlier error, and so takes its earlier branch.
        attempt.check_open()
        (moved,), self._inline_child = await Take(attempt, self._spec, run.id, (restart,), self._callers)
        return not is_undone(moved)

    async def _create_or_find(self) -> None:
        attempt, spec, callers = self.attempt, self._spec, self._callers
        with telemetry.producing("enqueue", spec.name, attempt.store_name, attempt) as producer:
            command = self._enqueuer.command(
                *self._call, attempt, producer.trace, called=True, schema=self.schema
            )
            self.work((command.runs[0].id,))
            if self._enqueuer.moved.is_due(spec, command.idempotency_key):
                call = command, bound(spec, *self._call[1:])
                refuse_repeat(await _CheckMoved(attempt, self._enqueuer, spec, call))
            take = Take(attempt, spec, command.runs[0].id, (command,), callers)
            (outcome,), self._inline_child = await take
            self._run = run = self._enqueuer.handle(spec, command, outcome, attempt)
            assert isinstance(outcome, c.Created)  # noqa: S101 - ``handle`` raises otherwise
            self.run_ids, self.if_purged = (run.id,), if_purged([run])
            self._found = found_success(outcome)
            self.work(self.run_ids)
            producer.made([run.id], created=run.created)
            if not run.created:
                await refuse_ancestors(attempt, self.what, (run.id,))
            self._remember(self._facts[0], fact_value(run.id, outcome.fingerprints))
            if not run.created and telemetry.traces():
                await _TraceJoined(attempt, self._service, run.id, producer)

    def _remember(self, key: str, value: object) -> None:
        """Record which run it is. After a crash before that, a run key finds the run again."""
        attempt = self.attempt
        data = attempt.runtime.codec.encode(value)
        mark = c.Mark(attempt.run_id, MarkKind.FACT, key, value=data, fence=attempt.fence)
        post_mark(attempt, mark, acts=not self._spec.after_doubt)
        attempt.marks.learn(MarkRow(attempt.run_id, MarkKind.FACT, key, data, 0.0))
        attempt.marks.note_reached(MarkKind.FACT, key)


def _previous(attempt: Attempt) -> AttemptRow | None:
    return next((one for one in reversed(attempt.run.attempts) if one.number < attempt.fence.attempt), None)


class _FindRestart(Read["c.RetryRun | None"]):
    service: RunService
    run: Run[Any]
    task: TaskSpec
    failed: bool

    async def read(self, store: Store) -> c.RetryRun | None:  # noqa: ARG002 - the service reads it
        return await restart_of(self.service, self.run, self.task, failed=self.failed)


class _ClaimableIn(Read[float]):
    service: RunService
    run_id: str
    task: TaskSpec

    async def read(self, store: Store) -> float:
        run = await store.summary(self.run_id)
        return math.inf if run is None else await claimable_in(self.service, run.row, self.task)


class _CheckMoved(Read[str]):
    """Shielded, as the commit after it is. Otherwise a cancelled caller would park for a missing run."""

    enqueuer: Enqueuer
    task: TaskSpec
    call: NewCall
    shielded = True

    async def read(self, store: Store) -> str:  # noqa: ARG002 - the enqueuer reads it
        return await self.enqueuer.moved.problem(self.task, [self.call])


class _FindUndo(Read["str | None"]):
    service: RunService
    run_id: str
    shielded = True

    async def read(self, store: Store) -> str | None:  # noqa: ARG002 - the service reads it
        found = await undo_of(self.service, self.run_id)
        return None if found is None else found.row.id


class _TraceJoined(Read[None]):
    service: RunService
    run_id: str
    producer: Traced

    async def read(self, store: Store) -> None:  # noqa: ARG002 - the service reads it
        await trace_joined(self.service, self.run_id, self.producer)
