"""Detects the end of awaited runs, from this process's commits or by reading the store.

One reader on the engine's loop checks many runs per query. It reads a new waiter's run immediately, and
rereads all awaited runs when another process changes the store. A waiter never receives the result of a read
that started before it arrived, because the run may have been retried in between.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from effectlog.engine.waiters import Waiters
from effectlog.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from effectlog.engine.changes import Changes
    from effectlog.errors import StoreClosed
    from effectlog.store.protocol import Store
    from effectlog.store.rows import RunEnd

LIMIT = 500
"""Maximum runs per query. Results may be large, and new waiters must wait for the query to finish."""
_SHARE = 1 / 16
"""The maximum fraction of time spent rereading all awaited runs, however often the store changes."""
_CREDIT = 0.05
"""Seconds of rereading allowed before ``_SHARE`` applies, so that the first reads are never delayed."""
_PAUSE_AFTER_FAILURE = 0.25


class EndWatch:
    """Notifies waiting callers of how a run ended.

    ``soon`` schedules a function on the engine's loop or raises StoreClosed. ``note`` receives store errors.
    """

    def __init__(
        self,
        store: Store,
        changes: Changes,
        *,
        soon: Callable[[Callable[[], None]], None],
        note: Callable[[StoreError], None],
    ) -> None:
        self.waiters = Waiters()
        self._store = store
        self._changes = changes
        self._soon = soon
        self._note = note
        self._signalled = False
        self._reader: asyncio.Task[None] | None = None
        self._news = asyncio.Event()
        self._changed = False
        self._to_look_at: list[str] = []
        self._spent = 0.0
        self._spent_at = 0.0

    async def end_of(self, run_id: str) -> RunEnd | None:
        """Wait, on any event loop, until the run has ended or is held. Return None if it is not stored.

        The run may already have been restarted by the time this returns.
        """
        future: asyncio.Future[RunEnd | None] = asyncio.get_running_loop().create_future()
        waiter = self.waiters.add(run_id, future)
        try:
            if not self._signalled:
                self._signalled = True
                self._soon(self._begin)
            return await future
        finally:
            self.waiters.discard(waiter)

    async def end(self, error: Callable[[], StoreClosed]) -> None:
        """Stop reading and fail all waiters with ``error``, because the store is about to be closed."""
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.wait({self._reader})
        self.waiters.close(error)

    def _begin(self) -> None:
        self._signalled = False
        self._news.set()
        if self._reader is None:
            self._reader = asyncio.get_running_loop().create_task(self._look())

    def _others_changed(self, _: bool) -> None:
        self._changed = True
        self._news.set()

    async def _look(self) -> None:
        self._changes.listen(self._others_changed, others=True)
        self._changed = False  # The first read of each run covers all earlier changes.
        try:
            while self.waiters:
                if asked := self.waiters.take_unread(LIMIT):
                    await self._read(asked)
                elif (pause := self._pause()) is not None:
                    await self._wait(pause)
                else:
                    await self._look_at_some()
        finally:
            self._changes.unlisten(self._others_changed)
            self._reader = None

    async def _wait(self, seconds: float) -> None:
        timer = asyncio.get_running_loop().call_later(seconds, self._news.set) if seconds else None
        await self._news.wait()
        self._news.clear()
        if timer is not None:
            timer.cancel()

    def _pause(self) -> float | None:
        """Return the seconds until the next reread, 0 if nothing has changed, or None to reread now."""
        if not self._to_look_at and not self._changed:
            return 0.0
        now = time.monotonic()
        self._spent = max(0.0, self._spent - (now - self._spent_at) * _SHARE)
        self._spent_at = now
        over = self._spent - _CREDIT
        return over / _SHARE if over > 0 else None

    async def _look_at_some(self) -> None:
        if not self._to_look_at:
            self._changed = False
            self._to_look_at = self.waiters.waited_for()
        some, self._to_look_at = self._to_look_at[:LIMIT], self._to_look_at[LIMIT:]
        began = time.monotonic()
        if await self._read(some):
            self._spent += time.monotonic() - began

    async def _read(self, run_ids: Sequence[str]) -> bool:
        """Read these runs and notify the waiters of those that ended. Return False on a transient error."""
        until = self.waiters.newest
        try:
            ends = await self._store.ends(run_ids)
        except Exception as error:  # Catch bugs in the store too, or the waiters would hang.
            if isinstance(error, StoreError):
                self._note(error)
                if error.transient:
                    self.waiters.ask_again(run_ids)
                    await asyncio.sleep(_PAUSE_AFTER_FAILURE)
                    return False
            if len(run_ids) > 1:  # A single run may have caused the error.
                return all([await self._read([run_id]) for run_id in run_ids])
            self.waiters.tell(dict.fromkeys(run_ids, error), until)
        else:
            self.waiters.tell(ends, until)
        return True
