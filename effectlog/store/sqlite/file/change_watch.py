"""Detects commits by other connections to a SQLite file by checking ``data_version``.

Checks read no tables and run on a dedicated thread, where they cost half as much as on an event loop. If the
operating system reports writes to the WAL, those reports trigger the checks. If reports are unavailable or
prove unreliable, the thread polls. Every commit is detected within ``SILENCE`` seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import threading
import time
from typing import TYPE_CHECKING

from effectlog.store.sqlite.file.fork_guard import at_work
from effectlog.store.sqlite.file.inotify import watch_writes

if TYPE_CHECKING:
    from effectlog.store.sqlite.file.inotify import FileWrites

POLL_INTERVAL = 0.025
"""Seconds between checks for commits while writes are frequent or the system doesn't report them."""
SILENCE = 1.0
"""Maximum seconds between checks for commits, and how long polling continues after a reported write."""
_FIRST_PAUSE = 0.001


class ChangeWatch:
    """Watches for commits from the first ``changed`` call until ``stop``, using a cross-thread connection."""

    def __init__(self, connection: sqlite3.Connection, wal: str) -> None:
        self._connection = connection
        self._wal = wal
        self._seen = -1
        self._stopping = False
        self._writes: FileWrites | None = None
        self._changed = asyncio.Event()
        self._notified = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    async def changed(self) -> bool:
        """Wait until another connection has committed since the last call, and return False.

        Return True instead if ``tell`` was called.
        """
        if self._thread is None:
            self._loop = asyncio.get_running_loop()
            self._writes = watch_writes(self._wal)
            self._thread = threading.Thread(target=self._watch, name="effectlog-sqlite-watch", daemon=True)
            self._thread.start()
        await self._changed.wait()
        self._changed.clear()
        told, self._notified = self._notified, False
        return told

    def tell(self) -> None:
        """Make ``changed`` return True without a commit. Thread-safe."""
        self._notified = True
        self._wake()

    def _wake(self) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # The event loop is already closed.
                self._loop.call_soon_threadsafe(self._changed.set)

    def stop(self) -> None:
        """Stop the watcher thread. This is quick: the thread blocks for at most one polling interval."""
        self._stopping = True
        if self._writes is not None:
            self._writes.stop()
        if self._thread is not None:
            self._thread.join()
        if self._writes is not None:
            self._writes.close()
        self._connection.close()

    def _watch(self) -> None:
        self._look()
        listening = self._writes is not None
        while not self._stopping:
            # Poll with sleep(): waiting on a threading.Event would double the cost of each check.
            if listening and self._writes is not None:
                listening = self._listen(self._writes)
            else:
                time.sleep(POLL_INTERVAL)
                self._look()

    def _listen(self, writes: FileWrites) -> bool:
        """Wait for a write and check for its commit. Return False if a commit went unreported."""
        writes.wait(SILENCE)
        if writes.any():
            self._look_for_commits(writes)
            return True
        # Writes precede their commit, so a commit with no reported write means that reports are unreliable. A
        # disk slower than SILENCE causes a false alarm, which only costs extra polling.
        return not self._look() or writes.any()

    def _look_for_commits(self, writes: FileWrites) -> None:
        """Poll until the writes stop, because any write may belong to a commit that isn't visible yet."""
        pause, written = _FIRST_PAUSE, time.monotonic()
        while not self._stopping and time.monotonic() - written < SILENCE:
            self._look()
            if pause < POLL_INTERVAL:
                time.sleep(pause)
                pause *= 2
                continue
            writes.wait(POLL_INTERVAL)
            if writes.any():
                pause, written = _FIRST_PAUSE, time.monotonic()

    def _look(self) -> bool:
        """Check ``data_version`` once. If it changed, wake the waiting caller and return True."""
        version = at_work(data_version, self._connection)
        if version == self._seen:
            return False
        self._seen = version
        self._wake()
        return True


def data_version(connection: sqlite3.Connection) -> int:
    """Return a number that changes when another connection commits, but not when this one does."""
    try:
        (version,) = connection.execute("PRAGMA data_version").fetchone()
    except sqlite3.Error:
        return -2  # The next store operation will raise the error.
    return int(version)
