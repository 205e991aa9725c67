"""What an attempt tracks about its calls: those in flight, those at rest, and its waits."""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
import weakref
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct

from effectlog._base.internals.of_asyncio import beneath_wait_for, main_task
from effectlog._base.model import MarkKind
from effectlog.store import commands as c

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from effectlog._base.model import ErrorInfo
    from effectlog._core.attempt.receipt import Receipt
    from effectlog.store.rows import MarkRow, RunEnd


class InFlight(Struct, eq=False):
    """An active effect call that other calls with the same key can wait for."""

    _lock: threading.RLock
    task: asyncio.Task[Any] | None
    """The asyncio task that makes the call or its request, or None for a sync call."""
    due_at: float | None = None
    """The request's deadline, in monotonic time minus the attempt's ``pause_credit``."""
    left_behind: bool = False
    """Whether the caller was cancelled, in which case the request is not retried."""
    returned: bool = False
    """Whether the call has its result or permanent failure, whose record may still be pending."""
    _done: bool = False
    _over: Future[None] | None = None

    def over(self) -> Future[None]:
        """Return a future that completes when the call ends. The future is created on first use."""
        with self._lock:
            if self._over is None:
                self._over = Future()
                if self._done:
                    self._over.set_result(None)
            return self._over

    def cancel(self) -> None:
        """Cancel the asyncio task of an async call. Do nothing for a sync call."""
        if self.task is not None:
            with contextlib.suppress(RuntimeError):  # The task's event loop is closed.
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)

    def finish(self) -> Future[None] | None:
        """Mark the call as ended. Requires the lock. Return the future to complete after releasing it."""
        self._done = True
        return self._over


class Unanswered(Struct):
    """An effect call whose caller has not received a result, and so might run a fallback."""

    name: str
    caller: object
    """The asyncio task or the thread that made the call. Another task may be awaiting it."""
    binds: bool
    """Whether the effect has ``hold`` or a look-up, and so must not be duplicated."""
    error: BaseException | None = None
    """What the call raised."""
    replaced: bool = False
    """Whether a fallback has started. A replay would then make the task take both ways."""


def retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Retrieve a task's exception, so that asyncio doesn't log it as never retrieved."""
    if not task.cancelled():
        task.exception()


async def contained(function: Callable[[], Awaitable[Any]], what: str) -> Any:
    """Await user code, turning ``sys.exit()`` into RuntimeError so it can't stop the shared event loop.

    It takes a function, because a task that is cancelled before its first step would never await a coroutine.
    """
    try:
        return await function()
    except SystemExit as error:
        raise RuntimeError(f"the {what} called sys.exit({error.code!r})") from error


def running_task() -> asyncio.Task[Any] | None:
    return None if (loop := running_loop()) is None else asyncio.current_task(loop)


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


# --- Calls at rest ------------------------------------------------------------------------------------------

_POLL = 0.5
"""Seconds between polls of the store. All waiting calls of an attempt share one poll."""


class Awaited(NamedTuple):
    """The runs that one call waits for."""

    unfinished: tuple[str, ...]
    ended: tuple[str, ...] = ()
    look_in: float = math.inf
    """Seconds until the waiting run must resume even if none of them ends."""


class _RestingCall(NamedTuple):
    caller: asyncio.Task[Any] | None
    """The asyncio task that makes the call, or None for a thread."""
    until: float
    """When to resume the run if the call is abandoned (monotonic), or infinite if no time is known."""
    rests: bool
    """True while the call is idle, False while it is querying the store or the destination."""
    binds: bool
    """Whether the caller must not run a fallback, because the effect may have happened or be approved."""
    awaited: Awaited | None
    """The runs that it waits for. Without them or a time, the call needs a person."""


class Resting:
    """The calls that wait for a person, a look-up or other runs. A caller that leaves may run a fallback."""

    def __init__(self) -> None:
        self._calls: dict[str, _RestingCall] = {}
        self.doubts: dict[str, str] = {}
        """Maps each effect that needs a decision to the reason. Entries remain if the call ends undecided."""
        self.questions: set[str] = set()
        """The effects that need an approval. Entries remain if the call ends unanswered."""
        self.paused: dict[str, tuple[asyncio.Task[Any] | None, str]] = {}
        """The caller and destination of each paused call, by effect key. They are idle, and bind no one."""
        self.paused_seconds = self._counted_until = 0.0
        """How long the attempt has had no work but paused calls."""
        self.at_work: Callable[[], asyncio.Task[Any] | None] = lambda: None
        """A weak reference to the asyncio task last found running alongside the waiting calls."""
        self._looked_at = 0.0

    def open(
        self,
        key: str,
        until: float = math.inf,
        *,
        rests: bool = False,
        binds: bool = True,
        awaited: Awaited | None = None,
    ) -> None:
        """Register or update a waiting call."""
        self._calls[key] = _RestingCall(running_task(), until, rests, binds, awaited)

    def until(self, key: str) -> float:
        """Return the monotonic time at which the run should resume for this call."""
        return self._calls[key].until

    def binds(self, key: str) -> bool:
        """Whether the caller of this effect must not run a fallback."""
        return key in self._calls and self._calls[key].binds

    def leave(self, key: str) -> None:
        """Remove a call that ends unanswered because the attempt is ending."""
        self._calls.pop(key, None)

    def close(self, key: str) -> None:
        """Remove a call whose question or doubt is settled, so that it can be sent or fail."""
        if self._calls or self.doubts or self.questions:
            self.leave(key)
            self.doubts.pop(key, None)
            self.questions.discard(key)

    def others_bind(self, key: str | None) -> bool:
        """Whether any call other than ``key`` forbids its caller to run a fallback."""
        if not self._calls:
            return False
        return any(other != key and call.binds for other, call in list(self._calls.items()))

    def first(self) -> tuple[str, float]:
        """Return the effect key and resume time of the call that is due first."""
        calls = [(key, call.until) for key, call in list(self._calls.items())]
        return min(calls, key=lambda found: found[1])

    @property
    def needs_person(self) -> bool:
        """Whether any of the calls needs a person's answer to continue."""
        return any(call.until == math.inf and call.awaited is None for call in list(self._calls.values()))

    def awaited(self) -> list[Awaited]:
        """Return the runs of each call that waits for other runs."""
        return [call.awaited for call in list(self._calls.values()) if call.awaited is not None]

    def callers(self) -> list[asyncio.Task[Any] | None]:
        """Return the asyncio task of each idle call, or None for a call made from a thread."""
        waiting = {key: call.caller for key, call in list(self._calls.items()) if call.rests}
        return list((waiting | {key: caller for key, (caller, _) in list(self.paused.items())}).values())

    def count_pause(self, since: float) -> None:
        """Add the time from ``since`` until now to ``paused_seconds``, once for all concurrent calls."""
        now = time.monotonic()
        since, self._counted_until = max(since, self._counted_until), now
        self.paused_seconds += now - since

    def is_time_to_look(self) -> bool:
        """Whether the caller should reread the run now, on behalf of all waiting calls."""
        now = time.monotonic()
        if now - self._looked_at < _POLL:
            return False
        self._looked_at = now
        return True


# --- Marks and the body -------------------------------------------------------------------------------------


class Waits:
    """One attempt's view of its run's marks, and the wait that the run is parked for."""

    asked = False
    """Whether a person has been asked about any effect of the run."""
    parked: c.Wait | None = None
    look_up_in = 0.0
    """Seconds until a held run resumes to look up another effect, or 0 if no look-up is pending."""
    why: ErrorInfo | None = None
    """The error of the last look-up, if the run is parked for an effect in doubt."""
    body: asyncio.Future[Any] | int | None = None
    """The asyncio task that runs the body, or the ident of the body's thread."""
    loop_thread = 0
    """The ident of the thread that runs an async body."""
    recorded = False
    """Whether this attempt recorded a timer, a passed deadline or an awaited run's result."""
    unfit: Exception | None = None
    """The error for a signal of the wrong type, kept until the body's next write."""
    slowed = False
    """Whether a destination requested a slow-down. Failing on that response uses up no attempt."""
    failed_probes: tuple[BaseException, ...] = ()
    """The errors of probes that were not applied. Failing on one uses up no attempt either."""
    side_by_side = False
    """Whether an effect or a wait was called outside the body's own asyncio task or thread."""
    bound_calls = 0
    """The number of active calls to functions wrapped by ``current_attempt().bind``."""
    derived: set[str] | None = None
    """The keys that ``derived_key`` has given the body."""
    unconfirmed: Receipt | None = None
    """The latest record that no caller waited for, such as a fact on a loop or a cancelled caller's result.

    The next replay or wait does so. The next request needn't, because its *started* record comes later.
    """
    _callers: weakref.WeakSet[asyncio.Task[Any]] | None = None
    """The asyncio tasks, other than the body's, that have called an effect or a wait."""

    def __init__(self, marks: Iterable[MarkRow]) -> None:
        self.marks: dict[tuple[MarkKind, str], MarkRow] = {}
        for mark in marks:
            self.learn(mark)
        self.failures: list[c.Mark] = []
        """Failures of awaited runs that are not recorded yet, because the body has not acted on them."""
        self._reached: set[tuple[MarkKind, str]] = set()

    def learn(self, mark: MarkRow) -> None:
        self.marks.setdefault((mark.kind, mark.key), mark)
        self.asked |= mark.kind is MarkKind.QUESTION

    def end_of(self, run_id: str) -> RunEnd | None:
        """Return how an awaited run ended, or None if that is not known yet."""
        self._reached.add((MarkKind.RESULT, run_id))
        mark = self.marks.get((MarkKind.RESULT, run_id))
        return None if mark is None else mark.run_end

    def is_unrecorded(self, run_id: str) -> bool:
        """Whether this attempt has seen the run fail, and has written nothing since."""
        return any(failure.key == run_id for failure in self.failures)

    def forget_failure(self, run_id: str) -> None:
        """Drop an unrecorded failure, so that the next wait reads the run again."""
        self.failures = [failure for failure in self.failures if failure.key != run_id]
        del self.marks[MarkKind.RESULT, run_id]

    def for_runs(self, calls: Sequence[Awaited], within: float = math.inf) -> c.Wait:
        """Return the wait that parks the run until one of these calls may be able to continue."""
        # Also await the ended runs whose outcome isn't recorded yet, so that a purge can't delete them.
        ended = {run_id for call in calls for run_id in call.ended} | {mark.key for mark in self.failures}
        runs = (
            *dict.fromkeys(run_id for call in calls for run_id in call.unfinished if run_id not in ended),
        )
        look_in = min(within, *(call.look_in for call in calls))
        return c.Wait(
            MarkKind.RESULT,
            (*runs, *ended)[0],
            runs=(*runs, *sorted(ended)),
            delay=look_in if look_in < math.inf else 0.0,
            enough=len(ended) + 1 if len(calls) > 1 and len(runs) > 1 else None,
        )

    def has_reached(self, kind: MarkKind, key: str) -> bool:
        return (kind, key) in self._reached

    def note_reached(self, kind: MarkKind, key: str) -> None:
        """Note that the attempt has reached a mark. A signal may be read repeatedly, with the same value."""
        self._reached.add((kind, key))

    def not_reached(self, *kinds: MarkKind) -> list[MarkRow]:
        """Return the marks of these kinds that this attempt has not reached yet."""
        return [mark for key, mark in self.marks.items() if mark.kind in kinds and key not in self._reached]

    # --- other work ----------------------------------------------------------------------------

    async def run_body(self, body: Callable[[], Awaitable[Any]]) -> Any:
        """Run an async body, and record the current asyncio task as the body's task.

        The task records itself because an eager task starts running before ``create_task`` returns.
        """
        self.body, self.loop_thread = asyncio.current_task(), threading.get_ident()
        return await contained(body, "task")

    def note_caller(self) -> asyncio.Task[Any] | None:
        """Return the running asyncio task, if any, and register it so that parking never abandons it."""
        try:
            task = asyncio.current_task()
        except RuntimeError:  # This thread runs no event loop.
            task = None
        if task is None:
            self.side_by_side |= self.body != threading.get_ident()
        elif task is not self.body:
            self.side_by_side = True
            if self._callers is None:
                self._callers = weakref.WeakSet()
            self._callers.add(task)
        return task

    def has_called(self, task: asyncio.Task[Any]) -> bool:
        """Whether the asyncio task has called an effect or a wait in this attempt."""
        return self._callers is not None and task in self._callers

    @property
    def in_body(self) -> bool:
        """Whether the calling code runs in the body's own asyncio task or thread."""
        if isinstance(self.body, int):
            return threading.get_ident() == self.body and running_loop() is None
        loop = running_loop()
        return (
            loop is not None
            and asyncio.current_task(loop) is self.body
            and not beneath_wait_for(Waits.run_body)
        )

    @property
    def body_here(self) -> asyncio.Future[Any] | int | None:
        """The body's task or thread. If a sync body runs its own event loop, that loop's main task."""
        if isinstance(self.body, int) and not self.bound_calls:
            return main_task() or self.body
        return self.body

    @property
    def in_way_of_body(self) -> bool:
        """Whether the calling code is the body itself, or the main task of a loop that the body runs."""
        loop = running_loop()
        return self.in_body or (loop is not None and asyncio.current_task(loop) is self.body_here)
