"""Notices changes in the store, and notifies the callers that wait for a run to end."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Mapping, Sequence

from effectlog._base.model import RunState
from effectlog._core.engine.batches import Recipient, deliver
from effectlog.clock import let_pass
from effectlog.errors import StoreClosed, StoreError
from effectlog.store import commands as c
from effectlog.store.protocol import Store
from effectlog.store.rows import RunEnd

Listener = Callable[[bool], object]
"""A callback. Its argument is True if a run is certainly due, so a worker can claim without checking."""

LIMIT = 500
"""Maximum runs per query. Results may be large, and new waiters must wait for the query to finish."""
_SHARE = 1 / 16
"""The maximum fraction of time spent rereading all awaited runs, however often the store changes."""
_CREDIT = 0.05
"""Seconds of rereading allowed before ``_SHARE`` applies, so that the first reads are never delayed."""
_LONGEST_READ = 0.25 * _SHARE
"""The most seconds that a read counts, since it may wait through an outage. Caps each pause at 0.25 s."""
_PAUSE_AFTER_FAILURE = 0.25
_FROZEN_FOR = 1.0
"""Seconds that a caller waits before a frozen clock starts to run, in case the run waits for a time."""
OWN_END_WITHIN = 0.05
"""Seconds before the first read of a run that executes here. A short run's commit reports its end sooner."""


class Changes:
    """Watches the store for changes by other processes while any listener is registered.

    Runs on the engine's loop. Only ``listen``, ``unlisten`` and ``notify`` may be called from other threads.
    A registered listener never misses a change.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._listeners: list[Listener] = []
        self._of_others: list[Listener] = []
        """The listeners that are not notified of this process's own commits."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._watch: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Attach to the running event loop after the store has been opened on it."""
        self._loop = asyncio.get_running_loop()
        if self._listeners or self._of_others:
            self._begin_watching()

    def end(self) -> None:
        """Stop watching, because the store is about to be closed."""
        self._loop = None
        if self._watch is not None:
            self._watch.cancel()

    def listen(self, listener: Listener, *, others: bool = False) -> None:
        """Call ``listener``, on the engine's or the store's thread, whenever the store may have changed.

        With ``others``, skip this process's batched commits, which notify their waiters directly.
        """
        (self._of_others if others else self._listeners).append(listener)
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # The loop has closed meanwhile.
                loop.call_soon_threadsafe(self._begin_watching)

    def unlisten(self, listener: Listener) -> None:
        for listeners in (self._listeners, self._of_others):
            with contextlib.suppress(ValueError):
                listeners.remove(listener)

    def notify(self, due: bool) -> None:
        """Notify listeners of a commit by this process. May be called from any thread."""
        for listener in list(self._listeners):
            listener(due)

    def notify_all(self) -> None:
        """Notify all listeners of a change that did not come from this process's batches."""
        for listener in [*self._listeners, *self._of_others]:
            listener(False)

    def _begin_watching(self) -> None:
        if self._loop is not None and (self._watch is None or self._watch.done()):
            self._watch = self._loop.create_task(self._watch_store())

    async def _watch_store(self) -> None:
        while (self._listeners or self._of_others) and self._loop is not None:
            await self._store.changed()
            self.notify_all()


class EndWaiter(Recipient):
    """One caller that waits, on its own event loop, for a run to end."""

    run_id: str
    number: int
    """A sequence number. A waiter must not receive the result of a read that began before it arrived."""


class EndWaiters:
    """The waiters registered since the store was opened. Each is notified exactly once. Thread-safe."""

    def __init__(self) -> None:
        # Reentrant, because garbage collection may discard a waiter while this thread holds the lock.
        self._lock = threading.RLock()
        self._of: dict[str, dict[int, EndWaiter]] = {}
        self._unread: dict[str, None] = {}
        self._error: Callable[[], BaseException] | None = None
        self.newest = 0
        """The sequence number of the most recent waiter."""

    def __bool__(self) -> bool:
        return bool(self._of)

    def add(self, run_id: str, future: asyncio.Future[RunEnd | None]) -> EndWaiter:
        """Register a waiter, and queue its run to be read from the store."""
        with self._lock:
            if self._error is not None:
                raise self._error()
            self.newest += 1
            waiter = EndWaiter(run_id, self.newest, future=future)
            self._of.setdefault(run_id, {})[waiter.number] = waiter
            self._unread[run_id] = None
        return waiter

    def discard(self, waiter: EndWaiter) -> None:
        """Remove a waiter, whether or not it was notified."""
        with self._lock:
            waiting = self._of.get(waiter.run_id, {})
            waiting.pop(waiter.number, None)
            if not waiting:
                self._of.pop(waiter.run_id, None)
                self._unread.pop(waiter.run_id, None)

    def take_unread(self, limit: int) -> list[str]:
        """Dequeue up to ``limit`` runs that have not been read since they got a new waiter."""
        with self._lock:
            taken = list(self._unread)[:limit]
            for run_id in taken:
                del self._unread[run_id]
        return taken

    def read_again(self, run_ids: Sequence[str]) -> None:
        """Queue these runs again after a failed read."""
        with self._lock:
            self._unread.update((run_id, None) for run_id in run_ids if run_id in self._of)

    def waited_for(self) -> list[str]:
        with self._lock:
            return list(self._of)

    def committed(self, commands: Sequence[c.Command], outcomes: Sequence[c.Outcome]) -> None:
        """Notify the waiters of runs that these commands ended, before any later commit is reported."""
        if not self._of:
            return
        ends: dict[str, RunEnd] = {}
        for command, outcome in zip(commands, outcomes, strict=True):
            if type(outcome) is c.RunMoved and outcome.changed and outcome.state.settled:
                if isinstance(command, c.EndAttempt):
                    ends[command.fence.run_id] = end_by(command, outcome.state)
                elif isinstance(command, c.CancelRun):
                    ends[command.run_id] = RunEnd(outcome.state)
        if ends:
            self.notify(ends, self.newest)

    def notify(self, ends: Mapping[str, RunEnd | None], until: int, error: Exception | None = None) -> None:
        """Notify these runs' waiters up to sequence number ``until``. None means that a run is not stored."""
        deliveries = []
        with self._lock:
            for run_id, end in ends.items():
                waiting = self._of.pop(run_id, {})
                deliveries += [(waiter, end, error) for waiter in waiting.values() if waiter.number <= until]
                later = {number: waiter for number, waiter in waiting.items() if number > until}
                if later:
                    self._of[run_id] = later
        deliver(deliveries)

    def close(self, error: Callable[[], BaseException]) -> None:
        """Fail all current and future waiters with an error."""
        with self._lock:
            self._error = error
            rest = [waiter for waiting in self._of.values() for waiter in waiting.values()]
            self._of.clear()
            self._unread.clear()
        deliver([(waiter, None, error()) for waiter in rest])


class EndWatch:
    """Notifies waiting callers of how a run ended, from this process's commits or by reading the store.

    One reader on the engine's loop checks many runs per query. It reads a new waiter's run immediately, and
    rereads all awaited runs when another process changes the store. A waiter never receives the result of a
    read that started before it arrived, because the run may have been retried in between.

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
        self.waiters = EndWaiters()
        self._store = store
        self._changes = changes
        self._soon = soon
        self._note = note
        self._signalled = False
        self._reader: asyncio.Task[None] | None = None
        self._news = asyncio.Event()
        self._changed = False
        self._to_reread: list[str] = []
        self._spent = 0.0
        self._spent_at = 0.0

    async def end_of(self, run_id: str, *, executing_here: bool) -> RunEnd | None:
        """Wait, on any event loop, until the run has ended or is held. Return None if it is not stored.

        The run may already have been restarted by the time this returns. ``executing_here`` only postpones
        the first read, because the attempt may have ended or lost its run meanwhile.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[RunEnd | None] = loop.create_future()
        waiter = self.waiters.add(run_id, future)
        timer = loop.call_later(OWN_END_WITHIN, self._signal_if_open) if executing_here else None
        try:
            if timer is None:
                self._signal()
            return await future
        except StoreError:
            future.cancel()  # If the signal was refused, the closing engine may have failed the future too.
            raise
        finally:
            self.waiters.discard(waiter)
            if timer is not None:
                timer.cancel()

    def _signal(self) -> None:
        if not self._signalled:
            self._signalled = True
            self._soon(self._begin)

    def _signal_if_open(self) -> None:
        with contextlib.suppress(StoreError):  # Closing the engine fails every waiter.
            self._signal()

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
            self._reader = asyncio.get_running_loop().create_task(self._keep_reading())

    def _others_changed(self, _: bool) -> None:
        self._changed = True
        self._news.set()

    async def _keep_reading(self) -> None:
        self._changes.listen(self._others_changed, others=True)
        self._changed = False  # The first read of each run covers all earlier changes.
        arrived = time.monotonic()
        try:
            while self.waiters:
                if unread := self.waiters.take_unread(LIMIT):
                    arrived = time.monotonic()
                    await self._read(unread)
                elif (pause := self._pause()) is not None:
                    if time.monotonic() - arrived >= _FROZEN_FOR:
                        let_pass(self._store.clock, _FROZEN_FOR)
                    await woken(self._news, pause or _FROZEN_FOR)
                else:
                    await self._reread_some()
        finally:
            self._changes.unlisten(self._others_changed)
            self._reader = None

    def _pause(self) -> float | None:
        """Return the seconds until the next reread, 0 if nothing has changed, or None to reread now."""
        if not self._to_reread and not self._changed:
            return 0.0
        now = time.monotonic()
        self._spent = max(0.0, self._spent - (now - self._spent_at) * _SHARE)
        self._spent_at = now
        over = self._spent - _CREDIT
        return over / _SHARE if over > 0 else None

    async def _reread_some(self) -> None:
        if not self._to_reread:
            self._changed = False
            self._to_reread = self.waiters.waited_for()
        some, self._to_reread = self._to_reread[:LIMIT], self._to_reread[LIMIT:]
        began = time.monotonic()
        if await self._read(some):
            self._spent += min(time.monotonic() - began, _LONGEST_READ)

    async def _read(self, run_ids: Sequence[str]) -> bool:
        """Read these runs and notify the waiters of those that ended. Return False on a transient error."""
        until = self.waiters.newest
        try:
            ends = await self._store.ends(run_ids)
        except Exception as error:  # Catch bugs in the store too, or the waiters would hang.
            if isinstance(error, StoreError):
                self._note(error)
                if error.transient:
                    self.waiters.read_again(run_ids)
                    await asyncio.sleep(_PAUSE_AFTER_FAILURE)
                    return False
            if len(run_ids) > 1:  # A single run may have caused the error.
                return all([await self._read([run_id]) for run_id in run_ids])
            self.waiters.notify(dict.fromkeys(run_ids), until, error)
        else:
            self.waiters.notify(ends, until)
        return True


def end_by(command: c.EndAttempt, state: RunState) -> RunEnd:
    """Return the end of the run that this command has moved to ``state``."""
    fields = command.error_fields if state is RunState.FAILED else None
    return RunEnd(state, command.result, command.error, fields)


async def woken(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until the event is set or ``seconds`` have passed, then clear the event."""
    timer = None if seconds is None else asyncio.get_running_loop().call_later(seconds, event.set)
    await event.wait()
    event.clear()
    if timer is not None:
        timer.cancel()
