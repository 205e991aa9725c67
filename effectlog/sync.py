"""Implements ``log.sync``, the blocking API for code without an event loop.

A ``Portal`` runs the async methods on a background event loop, so nothing is implemented twice.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import os
import threading
import weakref
from contextvars import Context
from importlib import import_module
from typing import TYPE_CHECKING, Any, Generic, Literal, ParamSpec, TypeVar, overload

from effectlog.attempt.calls import running_loop
from effectlog.context import attempt_or_none
from effectlog.engine.engine import PendingFutures, refuse_green_threads
from effectlog.errors import ConfigurationError, EffectLogError, StoreClosed
from effectlog.runs.run import results_in_attempt, waiting_at
from effectlog.store.caller_transactions import without_waiting
from effectlog.user_warnings import users_line

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from datetime import datetime, timedelta
    from types import TracebackType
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
        RunState,
        RunSummary,
        ScheduleRecord,
    )
    from effectlog.runs.api import RunOperations
    from effectlog.runs.find import RunFilters
    from effectlog.runs.run import Run
    from effectlog.runs.within import BlockingWithin
    from effectlog.worker.worker import Worker

T = TypeVar("T")
logger = logging.getLogger("effectlog")
P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

# --- Run coroutines on a background event loop for ``log.sync`` ---------------------------------------------
# The loop has its own thread, so that user coroutines never run on the engine's loop.

_CANCEL_GRACE = 5.0
"""Seconds that an interrupted coroutine is given to release its resources."""


class Portal:
    """An event loop on a daemon thread that runs coroutines for synchronous callers."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._owed = PendingFutures()
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._finalizer: weakref.finalize[..., Any] | None = None

    def call(self, coroutine: Coroutine[Any, Any, T], twin: str) -> T:
        """Run the coroutine and return its result. ``twin`` names the async API to suggest in errors."""
        if running_loop() is not None:
            coroutine.close()
            raise ConfigurationError(
                "log.sync was used from a coroutine, where it would block the event loop; use 'await "
                f"{twin}' instead. If the call is in a helper function, declare the helper with 'async def'"
            )
        over = threading.Event()
        try:
            loop = self._running()
        except BaseException:
            coroutine.close()
            raise
        told = _run_and_set_done(coroutine, over)
        try:
            future = self._owed.add(asyncio.run_coroutine_threadsafe(told, loop))
        except RuntimeError:  # The background thread has just closed the loop.
            told.close()
            coroutine.close()
            raise _lost() from None
        try:
            return future.result()
        except BaseException:
            if not over.is_set() and not future.done():
                # On Ctrl-C, cancel the coroutine and give it time to release its resources.
                future.cancel()
                over.wait(_CANCEL_GRACE)
            raise

    def _running(self) -> asyncio.AbstractEventLoop:
        self._reset_after_fork()
        with self._lock:
            if self._loop is None:
                refuse_green_threads()
                # Use an empty context, or the loop would keep the caller's, which may refer to an attempt.
                self._loop = Context().run(asyncio.new_event_loop)
                self._closing, self._owed = threading.Event(), PendingFutures()
                self._thread = threading.Thread(
                    target=_serve,
                    args=(self._loop, self._closing, self._owed),
                    name="effectlog-sync",
                    daemon=True,
                )
                self._thread.start()
                self._finalizer = weakref.finalize(self, _stop, self._loop, self._closing)
                self._finalizer.atexit = False  # A daemon thread needs no cleanup at exit.
            return self._loop

    def _reset_after_fork(self) -> None:
        """Reset after a fork: in the child, the loop has no thread and the lock may never be released."""
        if os.getpid() != self._pid:
            self._lock = threading.Lock()
            self._loop = self._thread = None
            self._pid = os.getpid()

    def close(self) -> None:
        self._reset_after_fork()
        with self._lock:
            loop, thread = self._loop, self._thread
            self._loop = self._thread = None
        if loop is None or thread is None:
            return
        last = loop.shutdown_asyncgens()
        try:
            self._owed.add(asyncio.run_coroutine_threadsafe(last, loop)).result()
        except (StoreClosed, RuntimeError):  # The background thread has already exited.
            last.close()
        if self._finalizer is not None:
            self._finalizer.detach()
        _stop(loop, self._closing)
        thread.join()


def refuse_in_coroutine(written: str) -> None:
    """Raise ConfigurationError if a blocking ``with`` statement is used on a running event loop."""
    if running_loop() is not None:
        raise ConfigurationError(
            f"{written!r} was used in a coroutine, where it would block the event loop; use 'async "
            f"{written.replace('.sync', '')}' there"
        )


def _stop(loop: asyncio.AbstractEventLoop, closing: threading.Event) -> None:
    closing.set()
    with contextlib.suppress(RuntimeError):  # The loop is already closed.
        loop.call_soon_threadsafe(loop.stop)


def _serve(loop: asyncio.AbstractEventLoop, closing: threading.Event, owed: PendingFutures) -> None:
    """Run the loop until the portal closes, even if user code stops it, because other callers need it."""
    try:
        while not closing.is_set():
            # asyncio stores these exceptions on the user's task, but also raises them from run_forever().
            with contextlib.suppress(KeyboardInterrupt, SystemExit):
                loop.run_forever()
    except BaseException as error:
        logger.critical("effectlog: the thread of log.sync ended", exc_info=error)
    finally:
        owed.fail(_lost)
        loop.close()


def _lost() -> StoreClosed:
    return StoreClosed(
        "the thread behind log.sync has ended, which aborted its calls; close the log and open it again. "
        "Calls that had not returned may or may not have been stored"
    )


async def _run_and_set_done(coroutine: Coroutine[Any, Any, T], over: threading.Event) -> T:
    try:
        return await coroutine
    finally:
        over.set()


# --- Implements ``log.sync``, the blocking API for code without an event loop -------------------------------


def __getattr__(name: str) -> Any:
    if name == "SyncLog":  # The first build's import path. Resolved lazily to avoid an import cycle.
        return import_module("effectlog.log").SyncLog
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


class SyncRunOperations:
    """Blocking versions of the ``RunOperations`` methods, for code without an event loop."""

    def __init__(self, log: RunOperations) -> None:
        self._log = log
        self._portal = Portal()

    def __repr__(self) -> str:
        return f"<sync of {self._log!r}>"

    def get_run(self, run_id: str) -> SyncRun[Any]:
        """Blocking version of ``EffectLog.get_run``."""
        return self._run(self._call(self._log.get_run(run_id), "log.get_run(...)"))

    def find_run(self, task: Task[..., R, Any] | str, idempotency_key: str) -> SyncRun[R]:
        """Blocking version of ``EffectLog.find_run``."""
        return self._run(self._call(self._log.find_run(task, idempotency_key), "log.find_run(...)"))

    @overload
    def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: Literal[False],
        **filters: Unpack[RunFilters],
    ) -> list[RunSummary]: ...

    @overload
    def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: Literal[True] = True,
        **filters: Unpack[RunFilters],
    ) -> list[RunRecord]: ...

    @overload
    def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: bool,
        **filters: Unpack[RunFilters],
    ) -> list[RunRecord] | list[RunSummary]: ...

    def list_runs(
        self,
        *,
        limit: int = 100,
        before: str | None = None,
        values: bool = True,
        **filters: Unpack[RunFilters],
    ) -> list[RunRecord] | list[RunSummary]:
        """Blocking version of ``EffectLog.list_runs``."""
        found = self._log.list_runs(limit=limit, before=before, values=values, **filters)
        return self._call(found, "log.list_runs(...)")

    def list_doubts(
        self,
        *,
        destination: Destination | str | None = None,
        effect: str | None = None,
        before: datetime | timedelta | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> list[DoubtRecord]:
        """Blocking version of ``EffectLog.list_doubts``."""
        found = self._log.list_doubts(
            destination=destination, effect=effect, before=before, limit=limit, after=after
        )
        return self._call(found, "log.list_doubts(...)")

    def list_questions(self, *, limit: int = 100, after: str | None = None) -> list[QuestionRecord]:
        """Blocking version of ``EffectLog.list_questions``."""
        return self._call(self._log.list_questions(limit=limit, after=after), "log.list_questions(...)")

    def cancel_runs(
        self,
        *,
        limit: int | None = None,
        before: str | None = None,
        force: bool = False,
        **filters: Unpack[RunFilters],
    ) -> list[str]:
        """Blocking version of ``EffectLog.cancel_runs``."""
        done = self._log.cancel_runs(limit=limit, before=before, force=force, **filters)
        return self._call(done, "log.cancel_runs(...)")

    def retry_runs(
        self,
        *,
        limit: int | None = None,
        before: str | None = None,
        force: bool = False,
        **filters: Unpack[RunFilters],
    ) -> list[str]:
        """Blocking version of ``EffectLog.retry_runs``."""
        done = self._log.retry_runs(limit=limit, before=before, force=force, **filters)
        return self._call(done, "log.retry_runs(...)")

    def purge(self, older_than: Duration, state: RunState | str | None = None) -> int:
        """Blocking version of ``EffectLog.purge``."""
        return self._call(self._log.purge(older_than, state), "log.purge(...)")

    def list_limits(self) -> list[LimitRecord]:
        """Blocking version of ``EffectLog.list_limits``."""
        return self._call(self._log.list_limits(), "log.list_limits()")

    def list_schedules(self) -> list[ScheduleRecord]:
        """Blocking version of ``EffectLog.list_schedules``."""
        return self._call(self._log.list_schedules(), "log.list_schedules()")

    def pause(self, task: Task[..., Any, Any] | str) -> None:
        """Blocking version of ``EffectLog.pause``."""
        self._call(self._log.pause(task), "log.pause(...)")

    def resume(self, task: Task[..., Any, Any] | str) -> None:
        """Blocking version of ``EffectLog.resume``."""
        self._call(self._log.resume(task), "log.resume(...)")

    def send(self, run_id: str, key: str, value: Any, *, by: str, evidence: str | None = None) -> RunState:
        """Blocking version of ``EffectLog.send``."""
        return self._call(self._log.send(run_id, key, value, by=by, evidence=evidence), "log.send(...)")

    def approve(self, run_id: str, key: str, *, by: str, question: str | None = None) -> RunState:
        """Blocking version of ``EffectLog.approve``."""
        return self._call(self._log.approve(run_id, key, by=by, question=question), "log.approve(...)")

    def reject(
        self, run_id: str, key: str, *, by: str, reason: str | None = None, question: str | None = None
    ) -> RunState:
        """Blocking version of ``EffectLog.reject``."""
        rejecting = self._log.reject(run_id, key, by=by, reason=reason, question=question)
        return self._call(rejecting, "log.reject(...)")

    def resolve(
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
        """Blocking version of ``EffectLog.resolve``."""
        resolving = self._log.resolve(
            run_id,
            effect_key,
            answer,
            operation_id=operation_id,
            by=by,
            evidence=evidence,
            if_requests=if_requests,
        )
        self._call(resolving, "log.resolve(...)")

    def _call(self, coroutine: Coroutine[Any, Any, T], twin: str) -> T:
        return self._portal.call(coroutine, twin)

    def _run(self, run: Run[R]) -> SyncRun[R]:
        return SyncRun(run, self._portal)


class SyncWithin:
    """Blocking version of ``Within``, for sync database drivers."""

    def __init__(self, within: BlockingWithin, portal: Portal) -> None:
        self._within = within
        self._portal = portal

    def enqueue(self, task: Task[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> SyncRun[R]:
        """Blocking version of ``Within.enqueue``."""
        return SyncRun(without_waiting(self._within.enqueue(task, *args, **kwargs)), self._portal)

    def emit(
        self,
        event: str,
        payload: Any,
        *,
        idempotency_key: str | None = None,
        correlation_id: str | None = None,
    ) -> list[SyncRun[Any]]:
        """Blocking version of ``Within.emit``."""
        emitted = self._within.emit(
            event, payload, idempotency_key=idempotency_key, correlation_id=correlation_id
        )
        return [SyncRun(run, self._portal) for run in without_waiting(emitted)]

    def send(self, run_id: str, key: str, value: Any, *, by: str, evidence: str | None = None) -> RunState:
        """Blocking version of ``Within.send``."""
        return without_waiting(self._within.send(run_id, key, value, by=by, evidence=evidence))

    def resolve(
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
        """Blocking version of ``Within.resolve``."""
        resolving = self._within.resolve(
            run_id,
            effect_key,
            answer,
            operation_id=operation_id,
            by=by,
            evidence=evidence,
            if_requests=if_requests,
        )
        without_waiting(resolving)

    def approve(self, run_id: str, key: str, *, by: str, question: str | None = None) -> RunState:
        """Blocking version of ``Within.approve``."""
        return without_waiting(self._within.approve(run_id, key, by=by, question=question))

    def reject(
        self, run_id: str, key: str, *, by: str, reason: str | None = None, question: str | None = None
    ) -> RunState:
        """Blocking version of ``Within.reject``."""
        return without_waiting(self._within.reject(run_id, key, by=by, reason=reason, question=question))


class SyncRun(Generic[R_co]):
    """Blocking version of ``Run``, for code without an event loop."""

    def __init__(self, run: Run[R_co], portal: Portal) -> None:
        self._run = run
        self._portal = portal

    def __repr__(self) -> str:
        return f"Sync{self._run!r}"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SyncRun) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self._run)

    @property
    def id(self) -> str:
        """The run's id. See ``Run.id``."""
        return self._run.id

    @property
    def created(self) -> bool:
        """Whether the call that returned this handle created the run. See ``Run.created``."""
        return self._run.created

    def result(self, timeout: Duration | None = None) -> R_co:
        """Blocking version of ``Run.result``."""
        if attempt_or_none() is not None:
            return results_in_attempt("result()", [self._run], timeout)[0]
        with waiting_at(users_line()):
            return self._portal.call(self._run.result(timeout), "run.result(...)")

    def record(self) -> RunRecord:
        """Blocking version of ``Run.record``."""
        return self._portal.call(self._run.record(), "run.record()")

    def cancel(self, force: bool = False, children: bool = False) -> RunState:
        """Blocking version of ``Run.cancel``."""
        return self._portal.call(self._run.cancel(force, children), "run.cancel(...)")

    def send(self, key: str, value: Any, *, by: str, evidence: str | None = None) -> RunState:
        """Blocking version of ``Run.send``."""
        return self._portal.call(self._run.send(key, value, by=by, evidence=evidence), "run.send(...)")

    def retry(self, force: bool = False) -> None:
        """Blocking version of ``Run.retry``."""
        self._portal.call(self._run.retry(force), "run.retry(...)")


class SyncWorker:
    """A ``Worker`` for a ``with`` block. A normal exit drains the worker; an exception releases its runs."""

    def __init__(self, worker: Worker, portal: Portal) -> None:
        self._worker = worker
        self._portal = portal

    def __repr__(self) -> str:
        return f"<sync of {self._worker!r}>"

    def __enter__(self) -> SyncWorker:
        refuse_in_coroutine("with log.sync.worker(...)")
        self._portal.call(self._worker.__aenter__(), "worker.__aenter__()")
        atexit.register(self._abandon)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        atexit.unregister(self._abandon)
        self._portal.call(self._worker.__aexit__(kind, error, trace), "worker.__aexit__(...)")

    def _abandon(self) -> None:
        """Release the runs if the process exits inside the ``with`` block, so that no crash is counted."""
        if self._worker.inherited:
            return  # The parent owns the worker, and an exiting process can't start the portal's thread.
        with contextlib.suppress(EffectLogError):
            self._portal.call(self._worker.abandon(), "worker.release()")

    def drain(self, timeout: Duration | None = None) -> bool:
        """Blocking version of ``Worker.drain``."""
        return self._portal.call(self._worker.drain(timeout), "worker.drain(...)")
