"""Detects a deadlock between the store and an open transaction in the same process.

Suppose a task opens a transaction on the store's SQLite file and calls an effect before committing. The
effect waits for the write lock, and the transaction waits for the effect. The store can detect that this
process holds the lock without committing, but not which connection holds it. The engine therefore fails the
blocked attempts one at a time, until ending one of them frees the lock.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from effectlog.errors import StoreError, StoreTrouble
from effectlog.store.protocol import TellsWhoWrites

if TYPE_CHECKING:
    from effectlog.store.protocol import Store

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
        self.tried: float | None = None
        """When the attempt currently suspected of owning the transaction was given the error."""

    def _open(self) -> object:
        return self._store.open_in_this_process() if isinstance(self._store, TellsWhoWrites) else None

    def try_one(self, waited: float) -> bool:
        """Whether to fail the attempt whose call has been blocked for ``waited`` seconds.

        The engine must poll this method for as long as the call is blocked.
        """
        if waited < _LOOK_AFTER:
            return False
        seen, now = self._open(), time.monotonic()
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
        return self._seen is not None and self._open() == self._seen

    def error(self) -> StoreError:
        """Return the error for callers that the transaction has blocked."""
        return StoreError(
            f"a transaction that this process has open on {self._store.name} has blocked all other writes "
            f"for {LONGEST:g} s. If the calling code opened it: commit first, or create runs inside it with "
            "log.within(connection)",
            transient=True,
            reason=StoreTrouble.LOCKED_HERE,
        )
