"""Detects and reports that the store is unavailable, or locked by this process."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable

from effectlog._base.printable import counted
from effectlog.errors import StoreClosed, StoreError, StoreTrouble
from effectlog.store.protocol import Store, TellsWhoWrites

logger = logging.getLogger("effectlog")


WARN_AFTER = 1.0
"""Seconds that one kind of operation must keep failing before a warning. Shorter failures retry silently."""
SILENT_AFTER = 4.0
"""Seconds without a response to a quick read before the store counts as unavailable."""


def is_unavailable(error: BaseException) -> bool:
    """Whether the error means that the whole store is temporarily unavailable."""
    if not isinstance(error, StoreError) or isinstance(error, StoreClosed):
        return False
    if error.reason in (StoreTrouble.RUN_LOCKED, StoreTrouble.STORE_GONE):
        return False  # A lock affects only one run. A store that is gone is reported by the caller.
    return error.transient or error.reason is StoreTrouble.TAKES_NO_WRITES


def log_level(error: BaseException) -> int:
    """Return the level at which to log a failure that is retried. ``Outage`` already warns of an outage."""
    return logging.DEBUG if is_unavailable(error) else logging.WARNING


class Outage:
    """Logs one warning when the store becomes unavailable and one when it recovers. Thread-safe.

    Claims, heartbeats, commits and reads all fail repeatedly in an outage, so they don't log it themselves.
    """

    def __init__(self) -> None:
        self.failing_since: dict[str, float] = {}
        self._cause = ""
        """The error with which the latest failures began. Later ones may be mere timeouts."""
        self._answered: dict[str, float] = {}
        self._began: float | None = None
        """When the current outage began, or None if no outage has been logged."""
        self._lost = 0
        self._lock = threading.Lock()

    def failed(self, what: str, error: BaseException, began: float | None = None) -> None:
        """Note a failure. ``began`` is when the call started, since a store retries before it fails."""
        if not is_unavailable(error):
            return
        now = time.monotonic()
        with self._lock:
            self._cause = self._cause if self.failing_since else str(error)
            since = now if began is None else max(began, self._answered.get(what, began))
            if now - self.failing_since.setdefault(what, since) < WARN_AFTER or self._began is not None:
                return
            self._began = min(self.failing_since.values())
        self._warn(error)

    def count_lost_run(self) -> bool:
        """Return whether there is an outage. If so, count one lost run for the message logged on recovery."""
        with self._lock:
            if not self.failing_since:
                return False
            self._lost += 1
            new = self._began is None  # Log even a short outage if it cost an attempt its run.
            if new:
                self._began = min(self.failing_since.values())
        if new:
            self._warn(self._cause)
        return True

    @staticmethod
    def _warn(why: object) -> None:
        logger.warning(
            "effectlog: the store can't be used for now, and is tried again until it can; nothing starts "
            "meanwhile: %s",
            why,
        )

    async def tracked[**P, T](self, read: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a read that must reach the store, and note its success. Failures are noted elsewhere."""
        answer = await read(*args, **kwargs)
        self.answered("read")
        return answer

    async def tracked_quick[**P, T](
        self, read: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like ``tracked``, but count a slow read as an outage: a store may keep reconnecting silently."""
        silent = asyncio.get_running_loop().call_later(SILENT_AFTER, self._is_silent, time.monotonic())
        try:
            return await self.tracked(read, *args, **kwargs)
        finally:
            silent.cancel()

    def _is_silent(self, since: float) -> None:
        self.failed("read", StoreError(f"no answer for {SILENT_AFTER:g} s", transient=True), since)

    def answered(self, what: str) -> None:
        self._answered[what] = time.monotonic()
        if what not in self.failing_since:
            return
        with self._lock:
            self.failing_since.pop(what, None)
            if self.failing_since or self._began is None:
                return
            away, self._began = time.monotonic() - self._began, None
            lost, self._lost = self._lost, 0
        more = f"; {counted(lost, 'attempt')} lost the run meanwhile; new attempts take over" if lost else ""
        logger.warning("effectlog: the store can be used again after %.1f s%s", away, more)


# --- Deadlocks within this process --------------------------------------------------------------------------
# Suppose a task opens a transaction on the store's SQLite file and calls an effect before committing. The
# effect waits for the write lock, and the transaction waits for the effect. The store can detect that this
# process holds the lock without committing, but not which connection holds it. The engine therefore fails the
# blocked attempts one at a time, until ending one of them frees the lock.

LONGEST = 3.0
"""Seconds to wait for a blocking transaction in this process.

This is below the five-second timeout of SQLite's drivers, so that other writers don't fail meanwhile.
"""
_LOOK_AFTER = 0.5
"""Seconds a call waits before deadlock checks start. An ordinary commit takes much less time."""
_TIME_TO_LEAVE = 1.0
"""Seconds that a failed attempt's body gets to unwind before the next attempt is failed."""


class OwnTransactions:
    """Periodically checks for a blocking transaction in this process while a call waits for the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._seen: object = None
        self._since = self._looked = 0.0
        self.keepers: set[str] = set()
        """The effects and facts that seem to return inside a transaction of their own."""
        self.reported: object = None
        """The last transaction that made a call return before its record was durable."""
        self.tried: float | None = None
        """When the attempt currently suspected of owning the transaction was given the error."""

    def open_now(self) -> object:
        """Return a token for the transaction that has the store's write lock, if this process opened it."""
        return self._store.open_in_this_process() if isinstance(self._store, TellsWhoWrites) else None

    def try_one(self, waited: float) -> bool:
        """Whether to fail the attempt whose call has been blocked for ``waited`` seconds.

        The engine must poll this method for as long as the call is blocked.
        """
        if waited < _LOOK_AFTER:
            return False
        seen, now = self.open_now(), time.monotonic()
        if seen is None or seen != self._seen or now - self._looked > _LOOK_AFTER * 2:
            self._seen, self._since = seen, now
        self._looked = now
        if seen is None or waited < LONGEST or now - self._since < LONGEST - 2 * _LOOK_AFTER:
            return False
        if self.tried is not None and now - self.tried < _TIME_TO_LEAVE:
            return False
        self.tried = now
        return True

    def still_open(self) -> bool:
        """Whether the blocking transaction is still open now that the suspected attempt has ended."""
        self.tried = None
        return self._seen is not None and self.open_now() == self._seen

    def error(self) -> StoreError:
        """Return the error for callers that the transaction has blocked."""
        return StoreError(
            f"a transaction that this process has open on {self._store.name} has blocked all other writes "
            f"for {LONGEST:g} s. If the calling code opened it: commit first, or create runs inside it with "
            "log.within(connection)",
            transient=True,
            reason=StoreTrouble.LOCKED_HERE,
        )
