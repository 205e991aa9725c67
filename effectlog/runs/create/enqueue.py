"""Store task calls as durable runs, at most one run per idempotency key.

Enqueuing looks up the current attempt once, binds and encodes the arguments, and commits a command. If the
idempotency key already exists, the new arguments are compared with the stored fingerprints.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Sized
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from effectlog import telemetry
from effectlog.context import attempt_or_none
from effectlog.decorators.call_options import CallOptions
from effectlog.decorators.task import options_of, spec_of
from effectlog.decorators.task_arguments import argument_fingerprints, bound, differing_parameters, encoded
from effectlog.errors import ConfigurationError, IdempotencyConflict
from effectlog.keys import new_run_id
from effectlog.runs.create.new_run import check_child, concurrency_key, conflict, created, fence_of, inherit
from effectlog.runs.create.target import ByEngine
from effectlog.runs.run import Run
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.validation import checked_size

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from effectlog.context import RunningAttempt
    from effectlog.decorators.spec import TaskSpec
    from effectlog.engine.runtime import Runtime
    from effectlog.runs.create.target import Target
    from effectlog.runs.service import RunService


CHUNK = 250
"""Number of runs that ``enqueue_many`` stores per transaction."""


class Enqueuer:
    def __init__(self, runtime: Runtime, service: RunService) -> None:
        self.service = service
        self._runtime = runtime
        self._by_engine = ByEngine(runtime.engine)

    async def enqueue(
        self, task: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any], into: Target | None = None
    ) -> Run[Any]:
        """Store one task call and return its run. A repeated idempotency key returns the original run.

        ``into`` stores the run; by default the engine commits it before this method returns. Raises TypeError
        if the arguments don't match the signature, EncodingError if they can't be stored, and
        IdempotencyConflict if the key was used with different arguments. Inside an attempt, raises
        ConfigurationError if there is no key, and LeaseLost if the attempt has lost its run.
        """
        spec, attempt = spec_of(task), attempt_or_none()
        with telemetry.producing("enqueue", spec.name, self._runtime.store.name, attempt) as producer:
            command = self.command(task, args, kwargs, attempt, producer.trace)
            (outcome,) = await (into or self._by_engine).apply(command, attempt=attempt)
            run = self.handle(spec, command, outcome, attempt)
            producer.made([run.id], created=run.created)
        return run

    async def enqueue_many(
        self, task: Any, calls: Iterable[tuple[Any, ...]], idempotency_keys: Sequence[str] | None
    ) -> list[Run[Any]]:
        """Commit many task calls, ``CHUNK`` per transaction, and return their runs in order.

        Raises the same errors as ``enqueue``, and earlier chunks stay committed. IdempotencyConflict is
        raised after the rest of its chunk is stored, and its ``created`` field lists all new run ids.
        """
        keyed = _with_keys(calls, idempotency_keys)
        spec, attempt = spec_of(task), attempt_or_none()
        runs: list[Run[Any]] = []
        with telemetry.producing("enqueue", spec.name, self._runtime.store.name, attempt) as producer:
            while chunk := list(itertools.islice(keyed, CHUNK)):
                commands = [
                    self.command(_keyed_task(task, key), args, {}, attempt, producer.trace)
                    for args, key in chunk
                ]
                outcomes = await self._by_engine.apply(*commands, attempt=attempt)
                runs += self._handles(spec, commands, outcomes, attempt, before=runs)
            producer.made([run.id for run in runs], created=any(run.created for run in runs))
        return runs

    # --- the command ---------------------------------------------------------------------------

    def command(
        self,
        task: Any,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        attempt: RunningAttempt | None,
        trace: str | None,
    ) -> c.CreateRuns:
        """Validate one task call and build the command that stores it; see ``enqueue`` for errors."""
        spec, options = spec_of(task), options_of(task)
        check_child(attempt, options.idempotency_key, f"enqueue({spec.name})")
        return self._command(spec, bound(spec, args, dict(kwargs)), options, attempt, trace)

    def tick(self, spec: TaskSpec, at: datetime) -> c.CreateRuns:
        """Build the command that creates a scheduled run, with the tick's time as its idempotency key."""
        key = f"tick:{at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
        return self._command(spec, {"tick": at}, CallOptions(idempotency_key=key), None, None)

    def _command(
        self,
        spec: TaskSpec,
        arguments: dict[str, Any],
        options: CallOptions,
        attempt: RunningAttempt | None,
        trace: str | None,
    ) -> c.CreateRuns:
        prints = {} if options.idempotency_key is None else argument_fingerprints(spec, arguments)
        run = inherit(self._new_run(spec, arguments, options, trace), attempt)
        return c.CreateRuns(
            (run,),
            scope=f"task:{spec.name}",
            idempotency_key=options.idempotency_key,
            fingerprints=json.dumps(self._runtime.seals.seal(prints, run.id)),
            compared=prints,
            fence=fence_of(attempt),
            older_scopes=tuple(f"task:{name}" for name in spec.aliases),
        )

    def _new_run(
        self, spec: TaskSpec, arguments: dict[str, Any], options: CallOptions, trace: str | None
    ) -> NewRun:
        data = checked_size(
            encoded(spec, arguments, self._runtime.codec),
            self._runtime.max_value_bytes,
            f"the arguments of task {spec.name} take",
            path="args",
            value=arguments,
        )
        return NewRun(
            id=new_run_id(),
            task=spec.name,
            args=data,
            delay=options.delay,
            due_at=None if options.at is None else options.at.timestamp(),
            correlation_id=options.correlation_id,
            concurrency_key=concurrency_key(spec, arguments),
            trace=trace,
        )

    # --- the outcome ---------------------------------------------------------------------------

    def handle(
        self, spec: TaskSpec, command: c.CreateRuns, outcome: c.Outcome, attempt: RunningAttempt | None
    ) -> Run[Any]:
        """Return the run's handle. Raises IdempotencyConflict, or a control signal if the lease was lost."""
        made = created(outcome, attempt)
        run_id = made.run_ids[0]
        if not made.created:
            stored = json.loads(made.fingerprints)
            names = differing_parameters(spec, stored, command.compared, run_id, self._runtime.seals)
            if names:
                raise conflict(command, made, names)
        return Run(self.service, run_id, created=made.created, returns=spec.returns)

    def _handles(
        self,
        spec: TaskSpec,
        commands: list[c.CreateRuns],
        outcomes: list[c.Outcome],
        attempt: RunningAttempt | None,
        *,
        before: list[Run[Any]],
    ) -> list[Run[Any]]:
        """Return the run handles for a chunk, or raise the chunk's first IdempotencyConflict."""
        runs: list[Run[Any]] = []
        first: IdempotencyConflict | None = None
        for command, outcome in zip(commands, outcomes, strict=True):
            try:
                runs.append(self.handle(spec, command, outcome, attempt))
            except IdempotencyConflict as error:
                first = first or error
        if first is None:
            return runs
        raise _conflict_among(first, (*before, *runs)) from None


def _keyed_task(task: Any, key: str | None) -> Any:
    return task if key is None else task.with_options(idempotency_key=key)


def _with_keys(
    calls: Iterable[tuple[Any, ...]], keys: Sequence[str] | None
) -> Iterator[tuple[tuple[Any, ...], str | None]]:
    if keys is None:
        pairs: Iterable[tuple[tuple[Any, ...], str | None]] = ((args, None) for args in calls)
    else:
        if isinstance(calls, Sized) and len(calls) != len(keys):
            raise ConfigurationError(
                f"enqueue_many: {len(calls)} calls and {len(keys)} idempotency keys; pass one key per call"
            )
        pairs = zip(calls, keys, strict=True)
    for args, key in pairs:
        if not isinstance(args, tuple | list):
            raise ConfigurationError(
                "enqueue_many takes one tuple of positional arguments per run, as in [(1,), (2,)], not "
                f"{args!r}"
            )
        yield tuple(args), key


def _conflict_among(conflict: IdempotencyConflict, runs: Iterable[Run[Any]]) -> IdempotencyConflict:
    """Return the conflict extended with the ids of the runs that ``enqueue_many`` has already stored."""
    made = tuple(run.id for run in runs if run.created)
    return IdempotencyConflict(
        f"{conflict}. The runs of the other calls so far are stored ({len(made)} new ones, in the field "
        "'created'); calling enqueue_many with the same keys returns those runs again",
        **{**conflict.__dict__, "created": made},
    )
