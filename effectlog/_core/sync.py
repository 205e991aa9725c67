"""Provides the blocking handles and methods of ``log.sync``, for code without an event loop.

A ``Portal`` runs the async methods on a background event loop, so nothing is implemented twice.
"""

# Annotations are evaluated here: in a string, ``get_type_hints`` would miss the class's type parameters.
import asyncio
import atexit
import contextlib
import inspect
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context
from types import TracebackType
from typing import Any, Concatenate, cast

from effectlog._base.error_info import drop_our_frames
from effectlog._base.internals.callers import users_line, waiting_at
from effectlog._compat.class_names import shown_in
from effectlog._core.attempt.body import running_loop
from effectlog._core.context import attempt_or_none
from effectlog._core.decorators.task import Task
from effectlog._core.engine.engine import PendingFutures
from effectlog._core.engine.green_threads import refuse_green_threads
from effectlog._core.runs.callers_thread import SIGNAL_CHECK, BlockedCaller, blocked
from effectlog._core.runs.run import Run, results_in_attempt
from effectlog._core.runs.within import BlockingWithin, Within
from effectlog._core.worker.worker import Worker
from effectlog.clock import Duration
from effectlog.errors import ConfigurationError, EffectLogError, StoreClosed
from effectlog.store.caller_transactions import without_waiting

logger = logging.getLogger("effectlog")


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Declare the blocking version of an async method, with the same signature, in a class body.

    The class provides ``_async``, the object that it wraps, and ``_call``, which works like ``Portal.call``.
    Methods that return runs, are generic or have overloads are written out, to keep their types.
    """
    return cast("Callable[Concatenate[Any, P], T]", _BlockingMethod(method))


class _BlockingMethod:
    """Replaces itself with a plain function once its class exists, so that tools see an ordinary method."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __set_name__(self, owner: type, name: str) -> None:
        signature = inspect.signature(self._method)
        variable = owner.__name__.removeprefix("Sync").lower()
        twin = f"{variable}.{name}({'...' if len(signature.parameters) > 1 else ''})"

        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            # Look the method up on each call, so that an override or a patch takes effect.
            with waiting_at(users_line()):
                return self._call(getattr(self._async, name)(*args, **kwargs), twin)

        # Not ``functools.wraps``: a framework that follows ``__wrapped__`` would await the result.
        call.__module__ = owner.__module__
        call.__name__, call.__qualname__ = name, f"{owner.__qualname__}.{name}"
        call.__doc__ = f"Blocking version of ``{self._method.__qualname__}``."
        call.__annotations__ = self._method.__annotations__
        call.__signature__ = signature  # type: ignore[attr-defined]
        setattr(owner, name, call)


@shown_in("effectlog.sync")
class SyncWithin:
    """Blocking version of ``Within``, for sync database drivers."""

    def __init__(self, within: BlockingWithin, portal: Portal) -> None:
        self._async = within
        self._portal = portal

    def enqueue[**P, R](self, task: Task[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> SyncRun[R]:
        """Blocking version of ``Within.enqueue``."""
        return SyncRun(without_waiting(self._async.enqueue(task, *args, **kwargs)), self._portal)

    def emit(
        self,
        event: str,
        payload: Any,
        *,
        idempotency_key: str | None = None,
        correlation_id: str | None = None,
    ) -> list[SyncRun[Any]]:
        """Blocking version of ``Within.emit``."""
        emitted = self._async.emit(
            event, payload, idempotency_key=idempotency_key, correlation_id=correlation_id
        )
        return [SyncRun(run, self._portal) for run in without_waiting(emitted)]

    send = blocking(Within.send)
    resolve = blocking(Within.resolve)
    approve = blocking(Within.approve)
    reject = blocking(Within.reject)

    def _call[T](self, coroutine: Coroutine[Any, Any, T], _twin: str) -> T:
        """Run the coroutine on the caller's thread, which owns the transaction."""
        return without_waiting(coroutine)


@shown_in("effectlog.sync")
class SyncRun[R]:
    """Blocking version of ``Run``, for code without an event loop."""

    def __init__(self, run: Run[R], portal: Portal) -> None:
        self._async = run
        self._portal = portal
        self._call = portal.call

    def __repr__(self) -> str:
        return f"Sync{self._async!r}"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SyncRun) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self._async)

    @property
    def id(self) -> str:
        """The run's id."""
        return self._async.id

    @property
    def created(self) -> bool:
        """Whether the call that returned this handle created the run."""
        return self._async.created

    def result(self, timeout: Duration | None = None) -> R:
        """Blocking version of ``Run.result``."""
        if attempt_or_none() is not None:
            return results_in_attempt("result()", [self._async], timeout)[0]
        with waiting_at(users_line()):
            return self._call(self._async.result(timeout), "run.result(...)")

    def undo(self, *, by: str, force: bool = False) -> SyncRun[dict[str, list[str]]]:
        """Blocking version of ``Run.undo``."""
        return SyncRun(self._call(self._async.undo(by=by, force=force), "run.undo(...)"), self._portal)

    record = blocking(Run.record)
    cancel = blocking(Run.cancel)
    send = blocking(Run.send)
    retry = blocking(Run.retry)


@shown_in("effectlog.sync")
class SyncWorker:
    """A ``Worker`` for a ``with`` block. A normal exit drains the worker; an exception releases its runs."""

    def __init__(self, worker: Worker, portal: Portal) -> None:
        self._async = worker
        self._call = portal.call

    def __repr__(self) -> str:
        return f"<sync of {self._async!r}>"

    def __enter__(self) -> SyncWorker:
        refuse_in_coroutine("with log.sync.worker(...)")
        self._call(self._async.__aenter__(), "worker.__aenter__()")
        atexit.register(self._abandon)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        atexit.unregister(self._abandon)
        self._call(self._async.__aexit__(kind, error, trace), "worker.__aexit__(...)")

    def _abandon(self) -> None:
        """Release the runs if the process exits inside the ``with`` block, so that no crash is counted."""
        if self._async.inherited:
            return  # The parent owns the worker, and an exiting process can't start the portal's thread.
        with contextlib.suppress(EffectLogError):
            self._call(self._async.abandon(), "worker.release()")

    drain = blocking(Worker.drain)


# --- The background event loop ------------------------------------------------------------------------------
# The loop has its own thread, so that user coroutines never run on the engine's loop.

_CANCEL_GRACE = 5.0
"""Seconds that an interrupted coroutine is given to release its resources."""


class Portal:
    """An event loop on a daemon thread that runs coroutines for synchronous callers."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._pending = PendingFutures()
        self._closing = threading.Event()
        self._locks: dict[int, threading.Lock] = {}
        self._pid = os.getpid()
        self._finalizer: weakref.finalize[..., Any] | None = None

    def call[T](self, coroutine: Coroutine[Any, Any, T], twin: str) -> T:
        """Run the coroutine and return its result. ``twin`` names the async API to suggest in errors."""
        if running_loop() is not None:
            coroutine.close()
            raise ConfigurationError(
                "log.sync was used from a coroutine, where it would block the event loop; use 'await "
                f"{twin}' instead. If the call is in a helper function, declare the helper with 'async def'"
            )
        try:
            loop = self._running()
        except BaseException:
            coroutine.close()
            raise
        call = _Call(coroutine)
        try:  # Ctrl-C may arrive anywhere from here on.
            try:
                self._pending.add_unsubmitted(call.caller.future)
                loop.call_soon_threadsafe(call.start)
            except RuntimeError:  # The background thread has just closed the loop.
                call.cancel()
                raise _lost() from None
            return call.caller.result()
        except BaseException as error:
            if not call.done.is_set() and not call.caller.future.done():
                with contextlib.suppress(RuntimeError):  # The loop has closed.
                    call.interrupt(loop, error)
            drop_our_frames(error)
            raise

    def _running(self) -> asyncio.AbstractEventLoop:
        if os.getpid() == self._pid and (running := self._loop) is not None:
            return running  # Without the lock, which Ctrl-C could leave held.
        with self._locked():
            if self._loop is None:
                refuse_green_threads()
                # Use an empty context, or the loop would keep the caller's, which may refer to an attempt.
                loop = Context().run(asyncio.new_event_loop)
                self._closing, self._pending = threading.Event(), PendingFutures()
                self._thread = threading.Thread(
                    target=_serve,
                    args=(loop, self._closing, self._pending),
                    name="effectlog-sync",
                    daemon=True,
                )
                try:
                    self._thread.start()
                except RuntimeError as error:  # The system has no thread left, or Python is shutting down.
                    loop.close()
                    raise StoreClosed(f"log.sync can't start its thread: {error}") from error
                self._loop = loop
                self._finalizer = weakref.finalize(self, _stop, self._loop, self._closing)
                self._finalizer.atexit = False  # A daemon thread needs no cleanup at exit.
            return self._loop

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Take this process's lock. After a fork, the loop has no thread and the old lock may be held."""
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            if os.getpid() != self._pid:
                self._loop = self._thread = None
                self._pid = os.getpid()
            yield

    def close(self) -> None:
        with self._locked():
            loop, thread = self._loop, self._thread
            self._loop = self._thread = None
        if loop is None or thread is None:
            return
        last = loop.shutdown_asyncgens()
        try:
            self._pending.add(asyncio.run_coroutine_threadsafe(last, loop)).result()
        except StoreClosed, RuntimeError:  # The background thread has already exited.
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


def _serve(loop: asyncio.AbstractEventLoop, closing: threading.Event, pending: PendingFutures) -> None:
    """Run the loop until the portal closes, even if user code stops it, because other callers need it."""
    try:
        while not closing.is_set():
            # asyncio stores these exceptions on the user's task, but also raises them from run_forever().
            with contextlib.suppress(KeyboardInterrupt, SystemExit):
                loop.run_forever()
    except BaseException as error:
        logger.critical("effectlog: the thread of log.sync ended", exc_info=error)
    finally:
        pending.fail(_lost)
        loop.close()


def _lost() -> StoreClosed:
    return StoreClosed(
        "the thread behind log.sync has ended, which aborted its calls; close the log and open it again. "
        "Calls that had not returned may or may not have been stored"
    )


class _Call[T]:
    """A coroutine that can be cancelled without its future, whether or not it was submitted or has begun."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[Any] | None = None
        self.done = threading.Event()
        self.caller: BlockedCaller[T] = BlockedCaller()
        self._watched = self._run()

    def start(self) -> None:
        """Begin the coroutine. Must run on the loop."""
        asyncio.create_task(self._watched).add_done_callback(self._report)

    def _report(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self.caller.future.cancel()
        elif (error := task.exception()) is not None:
            self.caller.future.set_exception(error)
        else:
            self.caller.future.set_result(task.result())

    async def _run(self) -> T:
        self._task = asyncio.current_task()
        blocked[self._task] = self.caller
        try:
            return await self._coroutine
        finally:
            del blocked[self._task]
            self._task = None  # The task holds the result, which must not wait for garbage collection.
            self.done.set()

    def interrupt(self, loop: asyncio.AbstractEventLoop, error: BaseException) -> None:
        """Cancel the coroutine from the caller's thread and wait for it. Another Ctrl-C cancels it again."""
        self.caller.interrupts += isinstance(error, KeyboardInterrupt)
        until = time.monotonic() + _CANCEL_GRACE
        try:
            loop.call_soon_threadsafe(self.cancel)
            while not self.done.wait(SIGNAL_CHECK) and not loop.is_closed():
                if time.monotonic() > until and not self.caller.awaits_request:
                    return
        except KeyboardInterrupt:
            self.caller.interrupts += 1
            loop.call_soon_threadsafe(self.cancel)
            raise

    def cancel(self) -> None:
        """Cancel the coroutine, or keep it from beginning. Must run on the loop, unless that has closed."""
        if self._task is not None:
            self._task.cancel()
        else:
            self._watched.close()
            self._coroutine.close()
            self.done.set()
