"""Commits directly on the store's thread, if it has one, saving two thread switches per record.

The engine's loop handles all failures, and the fast path pauses until it has done so. The fast path and the
loop never commit at the same time, so records stay in order.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Callable

    from effectlog.engine.batches import Batches, Failure
    from effectlog.engine.queue import SubmissionQueue
    from effectlog.store.protocol import Apply, Threaded


class FastPath:
    """Passes batches from the queue to the store, bypassing the engine's loop. Off if ``store`` is None.

    ``committed`` is called after each commit that listeners care about. ``stopped`` is called when the
    engine's loop must take over. Both callbacks run on the store's thread.
    """

    def __init__(
        self,
        store: Threaded | None,
        inbox: SubmissionQueue,
        batches: Batches,
        *,
        committed: Callable[[bool], None],
        stopped: Callable[[], None],
    ) -> None:
        self._store = store
        self._inbox = inbox
        self._batches = batches
        self._committed = committed
        self._stopped = stopped
        self._open = store is not None
        self._working = False
        self._failure: Failure | BaseException | None = None

    @property
    def resting(self) -> bool:
        """Whether the fast path has no commit in progress and no unhandled failure."""
        return not self._working and self._failure is None

    @property
    def is_open(self) -> bool:
        """Whether new submissions use the fast path."""
        return self._open

    def go(self) -> bool:
        """Start committing the queue, or return False if the engine's loop must. Requires the queue lock."""
        if not self._open:
            return False
        if self._working:
            self._inbox.more.notify()
            return True
        self._working = self._hand_over()
        return self._working

    def reopen(self) -> None:
        """Re-enable the fast path after the engine's loop has handled all failures."""
        with self._inbox.lock:
            if not self._open and self._store is not None:
                self._open = True
                if self._inbox:
                    self.go()

    def take_failure(self) -> Failure | None:
        """Return and clear the fast path's last failure."""
        with self._inbox.lock:
            failure, self._failure = self._failure, None
        if isinstance(failure, BaseException):
            raise failure
        return failure

    def _hand_over(self) -> bool:
        assert self._store is not None  # noqa: S101 - the fast path is only open with a store
        try:
            self._store.hand_over(self._commit)
        except StoreError:  # The engine's loop will call the store itself and get the error.
            self._open = False
        return self._open

    def _commit(self, apply: Apply) -> None:
        """Commit one batch. Batches are scheduled separately, so other work can use the store's thread."""
        with self._inbox.lock:
            while (seconds := self._inbox.linger()) > 0:
                self._inbox.more.wait(seconds)
            batch = self._inbox.take()
        failure: Failure | BaseException | None
        try:
            failure = self._batches.apply_here(batch, apply)
        except BaseException as error:  # An effectlog bug. The loop re-raises it and stops the engine.
            failure = error
        if failure is None:
            self._batches.notify_listeners(self._committed)
        with self._inbox.lock:
            if failure is not None:
                self._open = False
                self._failure = failure
            else:
                self._inbox.returned()
            self._working = failure is None and bool(self._inbox) and self._hand_over()
            if not self._open or (self._inbox.closing and not self._working):
                self._stopped()
