"""Run coroutines on a background event loop for ``log.sync``.

The loop has its own thread, so that user coroutines never run on the engine's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
import weakref
from contextvars import Context
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.attempt.in_flight import running_loop
from effectlog.engine.green_threads import refuse_green_threads
from effectlog.engine.pending_futures import PendingFutures
from effectlog.errors import ConfigurationError, StoreClosed

if TYPE_CHECKING:
    from collections.abc import Coroutine

T = TypeVar("T")

logger = logging.getLogger("effectlog")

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
