"""Queues commands for the engine in order, and delivers their outcomes to the callers.

The queue is independent of the store and the engine's loop. Each entry gets exactly one result or error.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from typing import TYPE_CHECKING

from msgspec import Struct, field

from effectlog.store import commands as c

if TYPE_CHECKING:
    import asyncio
    import concurrent.futures
    from collections.abc import Callable, Sequence

    from effectlog.store.commands import Chain, Command, Outcome


PATIENCE = 2.0
"""Minimum seconds to retry a command while another session's transaction locks its run."""

LATE = 10.0
"""Extra seconds to retry recording an outcome past its deadline. It may be the effect's only evidence."""


class Submission(Struct, eq=False):
    """Commands submitted together, with the callback or future that receives their outcomes."""

    commands: Sequence[Command]
    chain: Chain | None = None
    resolve: Callable[[list[Outcome] | None, BaseException | None], None] | None = None
    waiter: asyncio.Future[list[Outcome]] | None = None
    until: float = 0.0
    """The monotonic deadline for retrying while the store is temporarily unavailable."""
    insist: bool = False
    """Whether to retry after any store error, because an external side effect must be recorded."""
    linger: bool = False
    """Whether this entry records an outcome and no caller waits for its commit."""
    late: bool = False
    """Whether the deadline has already been extended once by ``LATE``."""
    since: float = field(default_factory=time.monotonic)
    answered: bool = False
    _known: dict[int, Outcome] | None = None
    """The outcomes received so far, by command index, while the other commands await a retry."""

    @property
    def left(self) -> Sequence[Command]:
        """The commands that still have to be applied."""
        known = self._known
        return self.commands if not known else [x for i, x in enumerate(self.commands) if i not in known]

    @property
    def patient_until(self) -> float:
        """The retry deadline that applies while another session's transaction locks the run."""
        return max(self.until, self.since + PATIENCE)

    def is_over(self, now: float, *, locked: bool = False) -> bool:
        """Whether the retry deadline has passed.

        An outcome's deadline is extended once by ``LATE``, because the process may have been suspended.
        """
        over = now >= (self.patient_until if locked else self.until)
        if over and self.linger and not self.late:
            self.late = True
            self.until = now + LATE
            return False
        return over

    def take(self, outcomes: list[Outcome]) -> list[Outcome] | None:
        """Add the remaining commands' outcomes. Return all outcomes, or None while any command is busy."""
        if not self._known and not any(map(is_busy, outcomes)):
            return outcomes
        known = self._known = self._known or {}
        places = [i for i in range(len(self.commands)) if i not in known]
        known.update(
            (i, outcome) for i, outcome in zip(places, outcomes, strict=True) if not is_busy(outcome)
        )
        return None if len(known) < len(self.commands) else [known[i] for i in range(len(self.commands))]


def is_busy(outcome: Outcome) -> bool:
    """Whether the command was refused because another session's transaction blocked it."""
    return isinstance(outcome, c.Refused) and outcome.reason is c.Refusal.BUSY


# Prevents double delivery: a slow store may return an outcome just as the entry times out.
_answering = threading.Lock()

Answer = tuple[Submission, "list[Outcome] | None", "BaseException | None"]


def deliver(answers: Sequence[Answer]) -> None:
    """Deliver outcomes or errors, waking each waiting event loop only once."""
    by_loop: dict[asyncio.AbstractEventLoop, list[Answer]] = {}
    defect: BaseException | None = None
    for answer in _unanswered(answers):
        entry, outcomes, error = answer
        if entry.waiter is not None:
            by_loop.setdefault(entry.waiter.get_loop(), []).append(answer)
        elif entry.resolve is not None:
            try:
                entry.resolve(outcomes, error)
            except BaseException as ours:  # The remaining entries still need their outcomes.
                defect = ours
    for loop, waiting in by_loop.items():
        # If the event loop has closed, it has no callers left to notify.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(_settle, waiting)
    if defect is not None:
        raise defect


def _unanswered(answers: Sequence[Answer]) -> list[Answer]:
    with _answering:
        mine = [answer for answer in answers if not answer[0].answered]
        for entry, _, _ in mine:
            entry.answered = True
    return mine


def fail(entries: Sequence[Submission], error: BaseException) -> None:
    deliver([(entry, None, error) for entry in entries])


def _settle(answers: Sequence[Answer]) -> None:
    for entry, outcomes, error in answers:
        waiter = entry.waiter
        if waiter is None or waiter.done():
            continue
        if error is not None:
            waiter.set_exception(error)
        else:
            waiter.set_result(outcomes or [])


def into(
    done: concurrent.futures.Future[list[Outcome]],
) -> Callable[[list[Outcome] | None, BaseException | None], None]:
    """Return a ``resolve`` callback that completes the future ``done``."""

    def resolve(outcomes: list[Outcome] | None, error: BaseException | None) -> None:
        if error is not None:
            done.set_exception(error)
        else:
            done.set_result(outcomes or [])

    return resolve


LINGER = 0.0005
"""Seconds that a batch of only *completed* records waits to share a commit with the run's next record."""
BATCH_LIMIT = 512
"""Maximum commands per transaction, so that a heartbeat never waits long."""
ENGINE_THREAD = "effectlog-engine"
STUCK = 0.25
"""Seconds without a response from the store before the engine checks the deadlines of waiting entries."""


class SubmissionQueue:
    """The pending submissions. A new queue is created each time the store is opened."""

    def __init__(self) -> None:
        # Hold this lock from checking ``closing`` until the entry is added. If the queue closed in between,
        # the entry would never get an outcome.
        self.lock = threading.RLock()
        self.more = threading.Condition(self.lock)
        """Wakes a thread that is delaying a commit when an entry arrives or the queue closes."""
        self.closing = False
        """Whether the queue has stopped accepting entries."""
        self._waiting: deque[Submission] = deque()
        self._with_store: Sequence[Submission] = ()
        self._taken_at = 0.0

    def __bool__(self) -> bool:
        return bool(self._waiting)

    @property
    def idle(self) -> bool:
        """Whether the queue is empty and the store is not applying a batch."""
        return not self._waiting and not self._with_store

    def add(self, entry: Submission) -> None:
        """Append an entry. The caller must hold the lock."""
        self._waiting.append(entry)

    def linger(self) -> float:
        """Return the seconds that the commit may still be delayed to include another record, or 0."""
        with self.lock:  # Other threads may be adding entries.
            if self.closing or not self._waiting or not all(entry.linger for entry in self._waiting):
                return 0.0
            return max(0.0, self._waiting[0].since + LINGER - time.monotonic())

    def take(self) -> list[Submission]:
        """Remove and return the next batch for the store."""
        batch: list[Submission] = []
        size = 0
        with self.lock:
            waiting = self._waiting
            while waiting and (not batch or size + len(waiting[0].commands) <= BATCH_LIMIT):
                entry = waiting.popleft()
                size += len(entry.commands)
                batch.append(entry)
            self._with_store, self._taken_at = batch, time.monotonic()
        return batch

    def returned(self, again: Sequence[Submission] = ()) -> None:
        """Note that the batch has finished. Put the entries in ``again`` at the front of the queue."""
        with self.lock:
            self._with_store = ()
            self._waiting.extendleft(reversed(again))

    def take_late(self) -> list[Submission]:
        """Remove and return the expired entries if the store has been unresponsive for ``STUCK`` seconds.

        The store may still apply entries that it has already received.
        """
        now = time.monotonic()
        with self.lock:
            if not self._with_store or now - self._taken_at < STUCK:
                return []
            waiting = (entry for entry in (*self._with_store, *self._waiting) if not entry.answered)
            late = [entry for entry in waiting if entry.until and entry.is_over(now)]
            for entry in late:
                with contextlib.suppress(ValueError):  # The store has already received the entry.
                    self._waiting.remove(entry)
            return late

    def oldest_calls(self) -> list[Submission]:
        """Return the entries of the attempt that has waited longest. The store may still apply them."""
        with self.lock:
            calls = [
                entry
                for entry in (*self._with_store, *self._waiting)
                if entry.chain is not None and not (entry.insist or entry.answered)
            ]
        return [entry for entry in calls if entry.chain is calls[0].chain]

    def close(self) -> None:
        """Stop accepting entries. Entries that are already queued are still committed."""
        with self.lock:
            self.closing = True
            self.more.notify_all()

    def empty(self) -> list[Submission]:
        """Remove and return all entries, including the batch that the store is applying."""
        with self.lock:
            rest = [*self._with_store, *self._waiting]
            self._with_store = ()
            self._waiting.clear()
            return rest
