"""Validate the arguments of public operations on stored runs, and delegate to ``RunService``."""

from __future__ import annotations

from contextlib import aclosing
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from effectlog.decorators.registry import registered
from effectlog.decorators.task import spec_of
from effectlog.errors import ConfigurationError
from effectlog.model import RunState
from effectlog.runs.doubts import compared, doubt_filter, doubt_record, doubts
from effectlog.runs.find import bulk_filter, known_state, listed_runs, run_filter, run_id_by_key, unknown_task
from effectlog.runs.questions import answer_command
from effectlog.runs.rate_limits import list_limits
from effectlog.runs.records import run_summary
from effectlog.runs.resolve import decision
from effectlog.runs.run import Run
from effectlog.runs.schedules import list_schedules, set_paused, stored_name
from effectlog.runs.tree import aftermath_among
from effectlog.user_warnings import warn_caller
from effectlog.validation import check_name, decode_cursor, seconds, whole
from effectlog.worker.maintenance import ENDED

if TYPE_CHECKING:
    from datetime import datetime
    from typing import Unpack

    from effectlog.clock import Duration
    from effectlog.contract import Destination
    from effectlog.decorators.task import Task
    from effectlog.model import (
        Applied,
        DoubtRecord,
        LimitRecord,
        NotApplied,
        QuestionRecord,
        RunRecord,
        RunSummary,
        ScheduleRecord,
    )
    from effectlog.runs.find import RunFilters
    from effectlog.runs.service import RunService

R = TypeVar("R")


class RunOperations:
    """The part of ``EffectLog`` that finds, cancels, retries, resolves and purges stored runs."""

    def __init__(self, service: RunService) -> None:
        self._service = service

    def __repr__(self) -> str:
        engine = self._service.engine
        return f"<{type(self).__name__} {engine.store.name}: {engine.state}>"

    @property
    def run_service(self) -> RunService:
        """Return the service that the CLI uses, which offers these operations with more detailed results."""
        return self._service

    async def get_run(self, run_id: str) -> Run[Any]:
        """Return a handle for a stored run. Raises RunNotFound."""
        found = await self._service.summary(run_id)
        task = registered().get(found.row.task)
        return Run(self._service, run_id, returns=task.returns if task else None)

    async def find_run(self, task: Task[..., R, Any] | str, idempotency_key: str) -> Run[R]:
        """Return the task's run with this idempotency key, also under a task alias. Raises RunNotFound.

        If both ``enqueue`` and ``emit`` created a run with the key, the enqueued run is returned.
        """
        spec = registered().get(task) if isinstance(task, str) else spec_of(task)
        names = (str(task),) if spec is None else spec.names
        key = check_name("find_run(idempotency_key)", idempotency_key)
        run_id = await run_id_by_key(self._service, names, key)
        return Run(self._service, run_id, returns=None if spec is None else spec.returns)

    @overload
    async def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: Literal[False],
        **filters: Unpack[RunFilters],
    ) -> list[RunSummary]: ...

    @overload
    async def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: Literal[True] = True,
        **filters: Unpack[RunFilters],
    ) -> list[RunRecord]: ...

    @overload
    async def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: bool,
        **filters: Unpack[RunFilters],
    ) -> list[RunRecord] | list[RunSummary]: ...

    async def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: bool = True,
        **filters: Unpack[RunFilters],
    ) -> list[RunRecord] | list[RunSummary]:
        """Return at most ``limit`` runs, newest first. For the next page, pass the last id as ``before``.

        A run must match every filter: ``state=``; ``task=`` (a task or its stored name);
        ``idempotency_key=``, ``correlation_id=``, ``parent_id=``; ``error=`` (an exception class or its
        name); ``message=`` (the error message, ignoring numbers and ids); ``since=`` and ``until=`` (creation
        time, as a datetime or a timedelta before now). Every filter except ``message=`` uses an index.

        Arguments, results, attempts and effects are loaded with the list if they total at most 16 MB.
        Otherwise they are loaded lazily in 16 MB batches, and only the last batch is cached. A lazy load
        blocks the thread, even if it runs an event loop, and may return values newer than the rest of the
        record. It raises RunNotFound if the run has been purged, and StoreClosed if the log is closed.

        ``values=False`` returns lightweight ``RunSummary`` objects instead, which suits frequent polling.
        """
        most = whole(limit, "list_runs(limit")
        query = run_filter("list_runs", filters, before=before, limit=most)
        if values:
            runs: list[RunRecord] | list[RunSummary] = await listed_runs(self._service, query)
        else:
            runs = [run_summary(run) for run in await self._service.find(query)]
        if not runs:
            await self._warn_of_unknown(query.task)
        return runs

    async def _warn_of_unknown(self, task: str | None) -> None:
        """Warn about an unknown task name, so that a typo isn't mistaken for a task without runs."""
        if task is not None and (unknown := await unknown_task(self._service, task)) is not None:
            warn_caller(unknown, {})

    async def list_doubts(
        self,
        *,
        destination: Destination | str | None = None,
        effect: str | None = None,
        before: datetime | timedelta | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> list[DoubtRecord]:
        """Return effects in doubt across all runs, oldest request first.

        The list includes doubts that the next attempt will resolve automatically, at the time in
        ``next_look``. An effect that a live owner is executing is not in doubt.

        Args:
            destination: filter by a contract, or by its name and account (``"bank/v1/live"``) or a prefix.
            effect: filter by the effect function's stored name, or a suffix of that name.
            before: list only effects requested before this time (a datetime, or a timedelta before now).
            limit: the maximum number of results.
            after: the pagination cursor, which is the ``place`` of the last doubt on the previous page.
        """
        most = whole(limit, "list_doubts(limit")
        wanted = doubt_filter(destination, effect, before)
        found: list[DoubtRecord] = []
        async with aclosing(
            doubts(self._service, wanted, after=decode_cursor(after, "list_doubts"))
        ) as listed:
            while len(found) < most and (doubt := await anext(listed, None)) is not None:
                found.append(doubt_record(doubt, self._service))
        return found

    async def list_questions(self, *, limit: int = 100, after: str | None = None) -> list[QuestionRecord]:
        """Return at most ``limit`` open approval questions across all runs, oldest first.

        For the next page, pass the last question's ``place`` as ``after``.
        """
        most, place = whole(limit, "list_questions(limit"), decode_cursor(after, "list_questions")
        return (await self._service.open_questions(after=place))[:most]

    async def cancel_runs(
        self,
        *,
        limit: int | None = None,
        before: str | None = None,
        force: bool = False,
        **filters: Unpack[RunFilters],
    ) -> list[str]:
        """Cancel every run that matches the filters, and return the ids of the runs that had not ended.

        See ``list_runs`` for the filters and ``Run.cancel`` for the behaviour. At most ``limit`` runs are
        cancelled, newest first. Raises ConfigurationError if no filter is given.
        """
        runs = bulk_filter("cancel_runs", filters, before=before)
        most = None if limit is None else whole(limit, "cancel_runs(limit")
        done: list[str] = []

        async def cancel(run_id: str) -> None:
            if (await self._service.cancel(run_id, force=force)).changed:
                done.append(run_id)

        found = await self._service.each(runs, cancel, limit=most)
        if not any(found):
            await self._warn_of_unknown(runs.task)
        return done

    async def retry_runs(
        self,
        *,
        limit: int | None = None,
        before: str | None = None,
        force: bool = False,
        **filters: Unpack[RunFilters],
    ) -> list[str]:
        """Retry every run that matches the ``list_runs`` filters, and return the retried runs' ids.

        ``state`` defaults to failed. At most ``limit`` runs are retried, newest first. Raises
        ConfigurationError if no filter is given. The warning of ``Run.retry`` is issued once for all runs.
        """
        runs = bulk_filter("retry_runs", filters, before=before, otherwise=RunState.FAILED)
        most = None if limit is None else whole(limit, "retry_runs(limit")
        if (since := await aftermath_among(self._service, runs, limit=most, done=True)) is not None:
            warn_caller(since, {})
        done, refused = await self._service.each(
            runs, lambda run_id: self._service.retry(run_id, force=force), limit=most
        )
        if not done and not refused:
            await self._warn_of_unknown(runs.task)
        return done

    async def purge(self, older_than: Duration, state: RunState | str | None = None) -> int:
        """Delete runs that ended at least ``older_than`` ago (a timedelta or seconds), with all their data.

        Unfinished runs and runs with an effect in doubt are kept. Returns the number of deleted runs. Raises
        ConfigurationError if the age is invalid or ``state`` is not a final state.
        """
        age = timedelta(seconds=seconds(older_than, "purge(older_than"))
        states = ENDED if state is None else (known_state(state),)
        if not all(candidate.ended for candidate in states):
            raise ConfigurationError(f"purge(state={state!r}): only ended runs are purged")
        return await self._service.purge(age, states)

    async def resolve(
        self,
        run_id: str | None = None,
        effect_key: str | None = None,
        answer: Applied | NotApplied | None = None,
        *,
        operation_id: str | None = None,
        by: str,
        evidence: str | None = None,
        if_requests: int | None = None,
    ) -> None:
        """Record whether an effect in doubt was applied, who decided, and why. A held run resumes at once.

        Identify the effect by run id and key, or by ``operation_id=`` alone, as echoed by a provider's
        webhook. ``answer`` is ``Applied(value)`` or ``NotApplied()``. A webhook often arrives before the
        response. That raises NotInDoubt with ``reason="being executed"``; let the provider redeliver later.

        ``if_requests`` is the request count that the decision is based on; ActionRefused is raised if the
        count has changed. Raises NotInDoubt, naming any earlier decider, if the effect is not in doubt;
        RunNotFound; DecodingError if the value doesn't match the effect's return type; and EncodingError if
        the value can't be stored or exceeds ``max_value_bytes``. Warns if this process doesn't declare the
        effect and the value's type differs from all earlier results. If the resumed run can't use the value,
        the effect is in doubt again.
        """
        decided = decision(answer, by, evidence, if_requests)
        await self._service.resolve(
            run_id,
            effect_key,
            decided,
            operation_id=operation_id,
            look=compared(self._service, decided.answer, lambda told: warn_caller(told, {})),
        )

    async def list_limits(self) -> list[LimitRecord]:
        """Return the rate limits, sorted by name, of destinations that have a rate or requested a pause."""
        return await list_limits(self._service)

    async def list_schedules(self) -> list[ScheduleRecord]:
        """Return every schedule that workers have declared with ``every=``, sorted by task."""
        return await list_schedules(self._service)

    async def pause(self, task: Task[..., Any, Any] | str) -> None:
        """Pause a task's schedule until it is resumed, even across deployments; durable on return.

        ``task`` is a task or its stored name. Raises ConfigurationError if the store has no schedule for it.
        """
        await set_paused(self._service, stored_name(task), paused=True)

    async def resume(self, task: Task[..., Any, Any] | str) -> None:
        """Resume a task's schedule, skipping the ticks missed during the pause; durable on return.

        Raises the same errors as ``pause``.
        """
        await set_paused(self._service, stored_name(task), paused=False)

    async def approve(self, run_id: str, key: str, *, by: str, question: str | None = None) -> RunState:
        """Approve the effect with this key, and return the run's state; durable on return.

        A held run resumes immediately. The approval covers only the arguments that the question was asked
        about, and the first request uses it up. Repeating the same answer is not an error.

        Args:
            run_id: the run's id.
            key: the effect's key.
            by: the approver's name, which is stored with the answer.
            question: the id of the question that the approver read, from ``list_questions`` or
                ``effectlog show``. Optional if only one question has been asked about the effect.

        Raises:
            ActionRefused: the question has a different answer (see ``reason``), has expired, or isn't open.
            RunNotFound: there is no such run.
            ConfigurationError: ``by`` is empty, or the method was called inside an attempt.
        """
        command = answer_command(run_id, key, approved=True, by=by, question=question, reason=None)
        return await self._service.answer(command)

    async def reject(
        self, run_id: str, key: str, *, by: str, reason: str | None = None, question: str | None = None
    ) -> RunState:
        """Reject the effect permanently: calling it raises EffectRejected, even if the run is retried.

        ``reason`` is stored and reported with the rejection. See ``approve`` for other arguments and errors.
        """
        command = answer_command(run_id, key, approved=False, by=by, question=question, reason=reason)
        return await self._service.answer(command)

    async def send(
        self, run_id: str, key: str, value: Any, *, by: str, evidence: str | None = None
    ) -> RunState:
        """Send a signal to a run, even before the run waits for it; durable on return.

        The first value wins: resending it is accepted, and a different value is refused. The value is stored
        as plain JSON and converted to the signal's declared type when the run receives it. A run that is
        waiting for the signal resumes immediately. Returns the run's state.

        Args:
            run_id: the run's id.
            key: the signal's key, as returned by ``delivered.key("A-42")``.
            value: JSON values, dataclasses or models.
            by: the sender's name, which is stored with the signal.
            evidence: supporting evidence to store with the signal, such as a webhook's event id.

        Raises:
            SignalConflict: a different value was already sent under this key.
            ActionRefused: the run has succeeded. (A failed or cancelled run keeps the signal for a retry.)
            RunNotFound: there is no such run.
            EncodingError: the value can't be converted to plain JSON, or exceeds ``max_value_bytes``.
        """
        return await self._service.send(run_id, key, value, by=by, evidence=evidence)
