"""Defines ``EffectLog`` and ``log.sync``, which only wire up store, engine, runs and workers."""

from __future__ import annotations

import asyncio
import os
import socket
import weakref
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from effectlog import telemetry
from effectlog.attempt.concurrent_work import signals_last
from effectlog.codec import Codec, JsonCodec
from effectlog.context import attempt_or_none
from effectlog.decorators.registry import registered
from effectlog.decorators.task import spec_of
from effectlog.engine.engine import Engine, Runtime, Unclosed
from effectlog.errors import ConfigurationError, NotInAttempt, StoreClosed
from effectlog.keys import seals_of
from effectlog.runs.api import RunOperations
from effectlog.runs.enqueue import Emitter, Enqueuer, subscriptions_of
from effectlog.runs.run_here import run_here
from effectlog.runs.service import RunService
from effectlog.runs.within import Within
from effectlog.store import commands as c
from effectlog.store.from_url import resolve_store
from effectlog.store.protocol import BacksUp
from effectlog.sync import SyncRun, SyncRunOperations, SyncWithin, SyncWorker, refuse_in_coroutine
from effectlog.validation import seconds, whole
from effectlog.worker.execute_attempt import RunningAttempts
from effectlog.worker.lease_renewal import Owner, checked_lease
from effectlog.worker.shutdown import abandon, let_go
from effectlog.worker.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from types import TracebackType

    from effectlog.clock import Duration
    from effectlog.decorators.spec import TaskSpec
    from effectlog.decorators.task import Task
    from effectlog.runs.run import Run
    from effectlog.store.protocol import Store

P = ParamSpec("P")
R = TypeVar("R")

MAX_VALUE_BYTES = 1024 * 1024
"""The default size limit of an encoded value. ``EffectLog(max_value_bytes=)`` overrides it."""


class EffectLog(RunOperations):
    """A log of durable runs and their effects, kept in one store.

    Args:
        store: a path (``"orders.db"``), a URL (``sqlite:///orders.db``, ``postgresql://…``) or a store.
        lease: how many seconds a worker keeps ownership of a run without a heartbeat.
        heartbeat: the seconds between lease renewals. The default is a third of the lease.
        codec: converts arguments and results to bytes. The default is tagged JSON.
        check_store: verify on opening that the store enforces run ownership. Disable only for experiments.
        max_value_bytes: the maximum encoded size of one call's arguments or of one result.
        fingerprint_secret: the secret key for stored argument fingerprints, so that read access to the store
            isn't enough to brute-force short values. All logs on a store need the same secret. In a tuple,
            the first secret is used for new rows and the others only to compare with older rows.

    Raises:
        ConfigurationError: the heartbeat is longer than half the lease, or the store type is unknown.
    """

    def __init__(
        self,
        store: str | os.PathLike[str] | Store,
        *,
        lease: Duration = 30.0,
        heartbeat: Duration | None = None,
        codec: Codec | None = None,
        check_store: bool = True,
        max_value_bytes: int = MAX_VALUE_BYTES,
        fingerprint_secret: str | bytes | Sequence[str | bytes] | None = None,
    ) -> None:
        lease, heartbeat = checked_lease(lease, heartbeat)
        most = whole(max_value_bytes, "EffectLog(max_value_bytes", least=1)
        self._check_store = check_store
        self._engine = Engine(resolve_store(store))
        seals = seals_of(fingerprint_secret)
        self._runtime = Runtime(
            self._engine, codec or JsonCodec(), seals, most, lease, heartbeat, weakref.ref(self)
        )
        super().__init__(RunService(self._runtime))
        self._enqueuer = Enqueuer(self._runtime, self._service)
        self._emitter = Emitter(self._runtime, self._service)
        self._owner: Owner | None = None
        self._workers: weakref.WeakSet[Worker] = weakref.WeakSet()
        self._inline: weakref.WeakSet[RunningAttempts] = weakref.WeakSet()
        """The attempts that ``EffectLog.run`` is executing."""
        self._sync: SyncLog | None = None
        self._unclosed = Unclosed(self._engine)

    # --- lifecycle ---------------------------------------------------------------------------------

    async def __aenter__(self) -> EffectLog:
        return await self.open()

    async def open(self) -> EffectLog:
        """Open the log without ``async with``, such as in a REPL or a notebook. Call ``close`` afterwards.

        Raises StoreRefused if the store is unsafe to use, and StoreError if the store is unreachable.
        """
        opened = self._engine.start()
        self._owner = None  # An owner inherited through a fork belongs to the parent process.
        try:
            await asyncio.wrap_future(opened)
            await self._prepare()
        except BaseException:
            await self.close()
            raise
        telemetry.watch(self._engine.store, self._engine.call)
        self._unclosed.watch(self._runtime.use)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __enter__(self) -> EffectLog:
        """Open the log in code without an event loop. Use ``log.sync`` inside the ``with`` block."""
        refuse_in_coroutine("with EffectLog(...)")
        return self.sync.open()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.sync.close()

    async def close(self) -> None:
        """Commit all acknowledged writes and close the store. Later operations raise StoreClosed.

        Active workers and ``run`` calls first release their runs, which does not use up an attempt. Closing
        waits for each request in flight until its ``timeout=``, or for one lease period if it has no timeout.
        In a forked child this method does nothing, because the parent owns the log's resources.
        """
        if self._engine.inherited:
            return
        telemetry.unwatch(self._engine.store)
        self._unclosed.over()
        await asyncio.gather(
            *(worker.abandon() for worker in list(self._workers)),
            *(abandon(self._engine, executor, self._runtime.lease) for executor in list(self._inline)),
        )
        owner, self._owner = self._owner, None
        try:
            if owner is not None:
                await owner.stop()
        finally:
            closing = asyncio.get_running_loop().run_in_executor(None, self._engine.close)
            await asyncio.shield(closing)  # Cancelling the caller must not cancel the queued close.
        let_go(self._engine)

    async def _prepare(self) -> None:
        if self._check_store:
            from effectlog.store.probe import prove  # noqa: PLC0415 - once a log

            await self._engine.read(prove(self._engine.store))
        await self._subscribe(registered().values())

    async def _subscribe(self, tasks: Iterable[TaskSpec]) -> None:
        specs = list(tasks)
        names = tuple({name for spec in specs for name in spec.names})
        if names:
            await self._engine.commit(c.Subscribe(names, subscriptions_of(specs)))

    @property
    def sync(self) -> SyncLog:
        """Blocking versions of the log's methods, for code without an event loop."""
        if self._sync is None:
            self._sync = SyncLog(self)
        return self._sync

    # --- making runs ---------------------------------------------------------------------------

    async def enqueue(self, task: Task[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> Run[R]:
        """Store a run of the task. When this method returns, the run is durable and workers may execute it.

        If the key given with ``task.with_options(idempotency_key=…)`` already has a run, that run is
        returned. Inside an attempt, a key is required. An attempt that has lost its lease creates no run.

        Raises:
            TypeError: the arguments don't match the task's signature.
            EncodingError: an argument can't be stored.
            IdempotencyConflict: the key belongs to a run with different arguments.
            StoreError: the store failed, and the run was not stored.
        """
        return await signals_last(self._enqueuer.enqueue(task, args, kwargs))

    async def enqueue_many(
        self,
        task: Task[..., R, Any],
        calls: Iterable[tuple[Any, ...]],
        idempotency_keys: Sequence[str] | None = None,
    ) -> list[Run[R]]:
        """Store one run per tuple of positional arguments, committing in chunks of a few hundred runs.

        Raises the same errors as ``enqueue``. Chunks before the failing chunk stay stored, and later chunks
        are not stored. After an IdempotencyConflict, the non-conflicting calls of the failing chunk are
        stored too, and the error's ``created`` lists the ids of the new runs.
        """
        return await signals_last(self._enqueuer.enqueue_many(task, calls, idempotency_keys))

    async def emit(
        self,
        event: str,
        payload: Any,
        *,
        idempotency_key: str | None = None,
        correlation_id: str | None = None,
    ) -> list[Run[Any]]:
        """Create one run for each task subscribed to the event, all in one transaction.

        Repeating an idempotency key returns the same runs. If no task is subscribed, NoSubscriber is raised
        and nothing is recorded. Other errors are the same as for ``enqueue``.
        """
        emitting = self._emitter.emit(
            event, payload, idempotency_key=idempotency_key, correlation_id=correlation_id
        )
        return await signals_last(emitting)

    async def backup(self, path: str | os.PathLike[str]) -> None:
        """Write a consistent snapshot of a live SQLite store to a new file. The file is durable on return.

        Never copy a live store's file in any other way. Committed data may still be in the ``-wal`` file, and
        reading the store's file in this process releases SQLite's locks. Raises ConfigurationError if
        ``path`` exists or the store is not a file, and StoreError if the copy can't be written.
        """
        if not isinstance(self._engine.store, BacksUp):
            raise ConfigurationError(
                f"{self._engine.store.name} is backed up by its server's own tools, such as pg_dump"
            )
        await self._engine.read(self._engine.store.backup(path))

    def within(self, transaction: Any) -> Within:
        """Return an object whose ``enqueue`` and ``emit`` run inside your own database transaction.

        The new runs become visible when your transaction commits, and are discarded if it rolls back.
        ``transaction`` is a connection with an open transaction on the store's database. PostgreSQL stores
        accept asyncpg, psycopg 3, SQLAlchemy (including sessions) and Django. SQLite stores accept sqlite3,
        aiosqlite, SQLAlchemy and Django.
        """
        return Within(self._runtime, self._enqueuer, self._emitter, transaction)

    async def run(self, task: Task[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Create a run and execute it in this process, including retries, until it ends or is held.

        If the idempotency key already has a run, this method returns that run's result, first resuming the
        run if its owner is gone or waiting if its owner is alive. Execution starts only when the run is due
        (``delay=``, ``at=`` or a retry delay), even after the process is killed and restarted. Cancelling the
        caller stops new effects and releases the run. A request in flight finishes and is recorded before the
        release, even if the caller has left. Raises the same errors as ``enqueue`` and ``Run.result``.
        """
        executor = RunningAttempts(self._runtime, await self._own())
        self._inline.add(executor)
        run = await run_here(self._runtime, self._enqueuer, executor, task, args, kwargs)
        result: R = await run.result()
        return result

    async def _own(self) -> Owner:
        if self._owner is None:
            self._owner = Owner(self._runtime, f"{socket.gethostname()}:{os.getpid()}:run")
        await self._owner.start()
        return self._owner

    def worker(
        self,
        *,
        tasks: Sequence[Task[..., Any, Any]] | None = None,
        concurrency: int = 100,
        name: str | None = None,
        retention: Duration | None = None,
        drain: Duration | None = None,
    ) -> Worker:
        """Return a worker that executes up to ``concurrency`` runs of ``tasks`` (default: all) at a time.

        Start the worker with ``async with`` or ``serve()``. Leaving the block drains the worker, but an
        exception releases its runs instead. If ``retention`` is set, the worker purges runs that ended longer
        ago than that. ``drain`` limits how long draining waits before it releases unfinished runs (default:
        no limit; see ``Worker.drain``). Both durations accept seconds or a timedelta.
        """
        whole(concurrency, "worker(concurrency", least=1)
        kept = None if retention is None else seconds(retention, "worker(retention", positive=True)
        specs = None if tasks is None else [spec_of(task) for task in tasks]
        worker = Worker(
            self._runtime,
            lambda: _by_name(specs),
            concurrency=concurrency,
            name=name,
            retention=kept,
            drain=None if drain is None else seconds(drain, "worker(drain"),
            prepare=lambda: self._subscribe(_by_name(specs).values()),
            make_run=self._enqueuer.tick,
        )
        self._workers.add(worker)
        return worker


class SyncLog(SyncRunOperations):
    """Blocking versions of the ``EffectLog`` methods, for code without an event loop."""

    _log: EffectLog

    def __init__(self, log: EffectLog) -> None:
        super().__init__(log)

    def open(self) -> EffectLog:
        """Blocking version of ``EffectLog.open``."""
        return self._portal.call(self._log.open(), "log.open()")

    def close(self) -> None:
        """Close the log and stop the background event loop."""
        try:
            self._portal.call(self._log.close(), "log.close()")
        except StoreClosed:  # The background loop's thread has ended, but the engine's is still running.
            self._portal.close()
            self._portal.call(self._log.close(), "log.close()")
        finally:
            self._portal.close()

    def enqueue(self, task: Task[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> SyncRun[R]:
        """Blocking version of ``EffectLog.enqueue``."""
        return self._run(self._call(self._log.enqueue(task, *args, **kwargs), "log.enqueue(...)"))

    def enqueue_many(
        self,
        task: Task[..., R, Any],
        calls: Iterable[tuple[Any, ...]],
        idempotency_keys: Sequence[str] | None = None,
    ) -> list[SyncRun[R]]:
        """Blocking version of ``EffectLog.enqueue_many``."""
        runs = self._call(self._log.enqueue_many(task, calls, idempotency_keys), "log.enqueue_many(...)")
        return [self._run(run) for run in runs]

    def emit(
        self,
        event: str,
        payload: Any,
        *,
        idempotency_key: str | None = None,
        correlation_id: str | None = None,
    ) -> list[SyncRun[Any]]:
        """Blocking version of ``EffectLog.emit``."""
        emitted = self._log.emit(
            event, payload, idempotency_key=idempotency_key, correlation_id=correlation_id
        )
        return [self._run(run) for run in self._call(emitted, "log.emit(...)")]

    def within(self, transaction: Any) -> SyncWithin:
        """Blocking version of ``EffectLog.within``, for a sync driver's connection. Works on any thread."""
        return SyncWithin(self._log.within(transaction).blocking(), self._portal)

    def run(self, task: Task[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Blocking version of ``EffectLog.run``, for scripts that must resume after being killed."""
        return self._call(self._log.run(task, *args, **kwargs), "log.run(...)")

    def worker(
        self,
        *,
        tasks: Sequence[Task[..., Any, Any]] | None = None,
        concurrency: int = 100,
        name: str | None = None,
        retention: Duration | None = None,
        drain: Duration | None = None,
    ) -> SyncWorker:
        """Return a worker that runs on the background event loop, for ``with``. See ``EffectLog.worker``."""
        worker = self._log.worker(
            tasks=tasks, concurrency=concurrency, name=name, retention=retention, drain=drain
        )
        return SyncWorker(worker, self._portal)

    def backup(self, path: str | os.PathLike[str]) -> None:
        """Blocking version of ``EffectLog.backup``."""
        self._call(self._log.backup(path), "log.backup(...)")


def current_log() -> EffectLog:
    """Return the log that is executing the current task or effect. Use it to enqueue, emit and find runs.

    This works under a worker, ``run`` and ``crash_matrix``, so a task needs no module-level log. In sync
    code, use ``current_log().sync``. Raises NotInAttempt outside an attempt.
    """
    attempt = attempt_or_none()
    log: EffectLog | None = None if attempt is None else attempt.runtime.log()
    if log is None:
        raise NotInAttempt(
            "current_log() was called outside any attempt: call it inside a task or an effect that a worker "
            "or log.run(...) executes; elsewhere use the log that you opened, and in a thread of your own "
            "pass the function through current_attempt().bind(...)"
        )
    return log


def _by_name(chosen: list[TaskSpec] | None) -> Mapping[str, TaskSpec]:
    if chosen is None:
        return registered()
    return {name: spec for spec in chosen for name in spec.names}
