"""Group commit: queues commands, applies them in batches, and returns each outcome to its caller.

Each submission gets exactly one result or error. It is applied only after all earlier ones of its chain.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import compress, starmap
from typing import Any, NamedTuple
from weakref import WeakSet

from msgspec import Struct, field

from effectlog._base.internals.forks import on_fork
from effectlog._core import telemetry
from effectlog._core.engine.store_outage import Outage
from effectlog.errors import StoreClosed, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.commands import Chain, Command, Outcome
from effectlog.store.protocol import Apply, Store, Threaded
from effectlog.store.rules.execute import needs

logger = logging.getLogger("effectlog")


PATIENCE = 2.0
"""Minimum seconds to retry a command while another session's transaction locks its run."""
LATE = 10.0
"""Extra seconds to retry recording an outcome past its deadline. It may be the effect's only evidence."""
BATCH_LIMIT = 512
"""Maximum commands per transaction, so that a heartbeat never waits long."""
ENGINE_THREAD = "effectlog-engine"
STUCK = 0.25
"""Seconds without a response from the store before the engine checks the deadlines of waiting entries."""


# --- Delivering results -------------------------------------------------------------------------------------


type Resolve = Callable[[Any, BaseException | None], Iterable[asyncio.Future[Any]] | None]
"""Receives a result or an error. It may return futures to wake, so that their loop wakes only once."""


class Recipient(Struct, eq=False, kw_only=True):
    """A caller that receives one result or error, through a future on its event loop or a callback."""

    future: asyncio.Future[Any] | None = None
    resolve: Resolve | None = None
    delivered: bool = False


Delivery = tuple[Recipient, object, BaseException | None]
"""A recipient with its result, or with the error to raise instead."""
type _Wake = tuple[asyncio.Future[Any], object, BaseException | None]

# Prevents double delivery: a slow store may return an outcome just as the entry times out.
_delivering = threading.Lock()


def _reset_after_fork() -> None:
    global _delivering  # noqa: PLW0603 - the thread that may hold the lock does not exist in the child
    _delivering = threading.Lock()


on_fork(after_in_child=_reset_after_fork)


def deliver(deliveries: Sequence[Delivery]) -> None:
    """Deliver results or errors, waking each waiting event loop only once."""
    with _delivering:
        new = [delivery for delivery in deliveries if not delivery[0].delivered]
        for recipient, _, _ in new:
            recipient.delivered = True
    by_loop: dict[asyncio.AbstractEventLoop, list[_Wake]] = {}
    defect: BaseException | None = None
    for recipient, result, error in new:
        if recipient.future is not None:
            by_loop.setdefault(recipient.future.get_loop(), []).append((recipient.future, result, error))
        elif recipient.resolve is not None:
            try:
                for future in recipient.resolve(result, error) or ():
                    by_loop.setdefault(future.get_loop(), []).append((future, None, None))
            except BaseException as ours:  # The remaining recipients still need their results.
                defect = ours
    for loop, waiting in by_loop.items():
        # If the event loop has closed, it has no callers left to notify.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(_settle_all, waiting)
    if defect is not None:
        raise defect


def fail(recipients: Sequence[Recipient], error: BaseException) -> None:
    deliver([(recipient, None, error) for recipient in recipients])


def _settle_all(wakes: Sequence[_Wake]) -> None:
    for future, result, error in wakes:
        if future.done():
            continue
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)


# --- The queue ----------------------------------------------------------------------------------------------


class Submission(Recipient):
    """Commands submitted together. The result is the list of their outcomes."""

    commands: Sequence[Command]
    chain: Chain | None = None
    until: float = 0.0
    """The monotonic deadline for retrying while the store is temporarily unavailable."""
    insist: bool = False
    """Whether to retry after any store error, because an external side effect must be recorded."""
    posted: bool = False
    """Whether this entry records what has already happened, so that its chain must not go on without it."""
    late: bool = False
    """Whether the deadline has already been extended once by ``LATE``."""
    since: float = field(default_factory=time.monotonic)
    outcomes: Sequence[Outcome] = ()
    blocked: Sequence[Command] = ()
    """The commands whose latest outcome is *busy*. A retry applies only these."""

    def has_expired(self, now: float, *, locked: bool = False) -> bool:
        """Whether the retry deadline has passed. ``locked``: another session's transaction locks the run.

        An outcome's deadline is extended once by ``LATE``, because the process may have been suspended.
        """
        over = now >= (max(self.until, self.since + PATIENCE) if locked else self.until)
        if over and self.posted and not self.late:
            self.late = True
            self.until = now + LATE
            return False
        return over

    def take(self, outcomes: list[Outcome], *, some_refused: bool) -> None:
        """Keep the outcomes of the commands that were just applied."""
        if self.blocked:
            new = iter(outcomes)
            outcomes = [next(new) if is_busy(earlier) else earlier for earlier in self.outcomes]
        self.outcomes = outcomes
        self.blocked = list(compress(self.commands, map(is_busy, outcomes))) if some_refused else ()


def is_busy(outcome: Outcome) -> bool:
    """Whether the command was refused because another session's transaction blocked it."""
    return isinstance(outcome, c.Refused) and outcome.reason is c.Refusal.BUSY


class SubmissionQueue:
    """The pending submissions. A new queue is created each time the store is opened."""

    def __init__(self) -> None:
        # Hold this lock from checking ``closing`` until the entry is added. If the queue closed in between,
        # the entry would never get an outcome.
        self.lock = threading.RLock()
        self.closing = False
        self.waiting: deque[Submission] = deque()
        self._with_store: Sequence[Submission] = ()
        self._taken_at = 0.0

    @property
    def idle(self) -> bool:
        return not self.waiting and not self._with_store

    def take(self) -> list[Submission]:
        batch: list[Submission] = []
        size = 0
        with self.lock:
            waiting = self.waiting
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
            self.waiting.extendleft(reversed(again))

    def take_late(self) -> list[Submission]:
        """Remove and return the expired entries if the store has been unresponsive for ``STUCK`` seconds.

        The store may still apply entries that it has already received.
        """
        now = time.monotonic()
        with self.lock:
            if not self._with_store or now - self._taken_at < STUCK:
                return []
            waiting = (entry for entry in (*self._with_store, *self.waiting) if not entry.delivered)
            late = [entry for entry in waiting if entry.until and entry.has_expired(now)]
            for entry in late:
                with contextlib.suppress(ValueError):  # The store has already received the entry.
                    self.waiting.remove(entry)
            return late

    def of_attempts(self) -> list[Submission]:
        """Return the attempts' entries that have no outcome yet. The store may still apply them."""
        with self.lock:
            entries = (*self._with_store, *self.waiting)
            return [entry for entry in entries if entry.chain is not None and not entry.delivered]

    def oldest_calls(self) -> list[Submission]:
        """Return the entries of the attempt that has waited longest, without those that it insists on."""
        calls = [entry for entry in self.of_attempts() if not entry.insist]
        return [entry for entry in calls if entry.chain is calls[0].chain]

    def close(self) -> None:
        """Stop accepting entries. Entries that are already queued are still committed."""
        with self.lock:
            self.closing = True

    def empty(self) -> list[Submission]:
        """Remove and return all entries, including the batch that the store is applying."""
        with self.lock:
            rest = [*self._with_store, *self.waiting]
            self._with_store = ()
            self.waiting.clear()
            return rest


# --- Applying batches ---------------------------------------------------------------------------------------


class Failure(NamedTuple):
    entries: list[Submission]
    error: StoreError


class Batches:
    """Applies batches, on the engine's loop or on the store's own thread, but never on both at a time.

    ``Batches`` never sleeps: it returns the entries that need a retry to the engine.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.outage = Outage()
        self.report_ends: Callable[[list[Command], list[Outcome]], None] = lambda *_: None
        """Notifies the callers that wait for the runs that a batch has ended."""
        self.commits = 0
        self._news = False
        """Whether a commit since the last notification unblocks a caller or makes work due."""
        self._due = False
        """Whether a commit since the last notification created runs that are due immediately."""
        self.errors: WeakSet[StoreError] = WeakSet()
        """The errors raised to callers that are known to come from this store."""

    async def apply(self, batch: list[Submission]) -> list[Submission]:
        """Commit a batch. Return the entries to retry after a delay."""
        batch, commands = _to_apply(batch)
        if not batch:
            return []
        began = time.monotonic()
        try:
            outcomes = await self._store.apply(commands)
        except Exception as error:
            return await self.after(self._failure(batch, error, began))
        failure = self._succeed(batch, commands, outcomes, began)
        return await self.after(failure) if failure else []

    def apply_here(self, batch: list[Submission], apply: Apply) -> Failure | None:
        """Commit a batch on this thread. Return any failure, which the caller must pass to ``after``."""
        batch, commands = _to_apply(batch)
        if not batch:
            return None
        began = time.monotonic()
        try:
            outcomes = apply(commands)
        except Exception as error:
            return self._failure(batch, error, began)
        return self._succeed(batch, commands, outcomes, began)

    def _succeed(
        self, batch: list[Submission], commands: list[Command], outcomes: list[Outcome], began: float
    ) -> Failure | None:
        """Deliver the outcomes. Return the entries that other sessions' transactions still block, if any."""
        self.commits += 1
        if self.outage.failing_since:
            self.outage.answered("write")
        if any(map(_is_news, commands, outcomes, strict=False)):
            self.report_ends(commands, outcomes)
            rest = _without_claimed(commands, outcomes)
            self._news = self._news or any(starmap(_is_news, rest))
            self._due = self._due or any(starmap(_is_due, rest))
        done: list[Delivery] = []
        busy: list[Submission] = []
        some_refused = c.Refused in map(type, outcomes)
        end = 0
        for entry in batch:
            start, end = end, end + len(entry.blocked or entry.commands)
            entry.take(outcomes[start:end], some_refused=some_refused)
            if entry.blocked:
                busy.append(entry)
            else:
                done.append((entry, entry.outcomes, None))
        deliver(done)
        telemetry.committed(self._store.name, len(outcomes), time.monotonic() - began)
        return Failure(busy, _kept_locked(busy)) if busy else None

    def notify_listeners(self, notify: Callable[[bool], None]) -> None:
        """Call ``notify`` if a commit since the last notification may matter to a listener."""
        if self._news:
            due, self._news, self._due = self._due, False, False
            notify(due)

    def _failure(self, batch: list[Submission], error: Exception, began: float) -> Failure:
        if isinstance(error, StoreError):
            self.outage.failed("write", error, began)
            return Failure(batch, error)
        logger.error("effectlog: a batch could not be applied", exc_info=error)
        defect = StoreError(f"{self._store.name}: {type(error).__qualname__}: {error}", transient=False)
        defect.__cause__ = error
        return Failure(batch, defect)

    async def after(self, failure: Failure) -> list[Submission]:
        """Handle a failed batch. Return the entries to retry after a delay."""
        batch, error = failure
        # A batch whose outcome is unknown may be stored, and a second try's error would hide that.
        if len(batch) > 1 and not error.transient and error.reason is not StoreTrouble.OUTCOME_UNKNOWN:
            return await self._apply_apart(batch)
        now = time.monotonic()
        # A store that is closed or gone never recovers.
        permanent = isinstance(error, StoreClosed) or error.reason is StoreTrouble.STORE_GONE
        locked = error.reason is StoreTrouble.RUN_LOCKED
        again = [
            entry
            for entry in batch
            if not permanent
            and (error.transient or entry.insist)
            and not entry.has_expired(now, locked=locked)
        ]
        self.give_up([entry for entry in batch if entry not in again], error)
        return again

    def give_up(self, entries: Sequence[Submission], error: StoreError) -> None:
        """Fail the entries. If one of them records an outcome, all later writes in its chain fail too."""
        self.outage.failed("write", error)  # The store may have timed out without reporting an error.
        for entry in entries:
            # Failing to end an attempt doesn't break its chain: pending outcomes may still be recorded.
            if entry.posted and entry.chain is not None:
                entry.chain.broken = error
        fail(entries, error)

    async def _apply_apart(self, batch: list[Submission]) -> list[Submission]:
        """Apply entries one by one, so that a bad entry affects only the later entries of its own chain."""
        again: list[Submission] = []
        for entry in batch:
            waits = entry.chain is not None and any(entry.chain is other.chain for other in again)
            again += [entry] if waits else await self.apply([entry])
        return again


def _is_news(command: Command, outcome: Outcome) -> bool:
    """Whether a caller other than the sender may be waiting for this command.

    Most commits only record an attempt's progress, so listeners need not read the store. A late outcome is an
    exception, because it may let a held run resume.
    """
    if type(command) is c.FinishEffect:
        in_time = type(outcome) is c.EffectStored and not outcome.late and outcome.effect.resolved_by is None
        return not (in_time and command.outcome is c.RequestOutcome.COMPLETED)
    if type(command) is c.Mark:
        return command.fence is None  # An attempt's own mark resumes no run.
    if type(outcome) is c.Created:
        return outcome.end is None  # A repeat of an ended run changes nothing.
    return type(command) not in (c.StartEffect, c.Renew, c.Claim)


def _without_claimed(commands: list[Command], outcomes: list[Outcome]) -> list[tuple[Command, Outcome]]:
    """Pair commands with outcomes. Omit enqueues whose runs the batch also claimed: they leave no work."""
    claimed = {run.row.id for outcome in outcomes if type(outcome) is c.Claimed for run in outcome.runs}
    return [
        (command, outcome)
        for command, outcome in zip(commands, outcomes, strict=True)
        if not (type(outcome) is c.Created and claimed.issuperset(outcome.run_ids))
    ]


def _is_due(command: Command, outcome: Outcome) -> bool:
    """Whether the command created a run that can be claimed immediately."""
    if type(command) is not c.CreateRuns or type(outcome) is not c.Created or not outcome.created:
        return False
    return any(run.due_at_once for run in command.runs)


def _to_apply(batch: list[Submission]) -> tuple[list[Submission], list[Command]]:
    """Fail the entries whose chain is broken. Return the entries and commands that still need an outcome."""
    entries: list[Submission] = []
    commands: list[Command] = []
    for entry in batch:
        if entry.chain is not None and entry.chain.broken is not None:
            fail([entry], entry.chain.broken)
        elif not entry.delivered:
            entries.append(entry)
            commands += entry.blocked or entry.commands
    return entries, commands


def _kept_locked(entries: Sequence[Submission]) -> StoreError:
    runs = ", ".join(sorted(needs([command for entry in entries for command in entry.blocked]).runs))
    return StoreError(
        f"run {runs} is locked by another session's open transaction; end that session if it is idle in a "
        "transaction, but never if it waits for a standby (wait_event 'SyncRep')",
        transient=True,
        reason=StoreTrouble.RUN_LOCKED,
    )


class FastPath:
    """Commits on the store's own thread, saving two thread switches per record. Off if ``store`` is None.

    The engine's loop handles all failures, and the fast path pauses until it has done so. The fast path and
    the loop never commit at the same time, so records stay in order.

    ``committed`` is called after each commit that listeners care about. ``stopped`` is called when the
    engine's loop must take over. Both callbacks run on the store's thread.
    """

    def __init__(
        self,
        store: Threaded | None,
        queue: SubmissionQueue,
        batches: Batches,
        *,
        committed: Callable[[bool], None],
        stopped: Callable[[], None],
    ) -> None:
        self._store = store
        self._queue = queue
        self._batches = batches
        self._committed = committed
        self._stopped = stopped
        self.is_open = store is not None
        """Whether new submissions use the fast path."""
        self._working = False
        self._failure: Failure | BaseException | None = None

    @property
    def idle(self) -> bool:
        """Whether the fast path has no commit in progress and no unhandled failure."""
        return not self._working and self._failure is None

    def go(self) -> bool:
        """Start committing the queue, or return False if the engine's loop must. Requires the queue lock."""
        if self._store is None or not self.is_open:
            return False
        if self._working:
            return True
        try:
            self._store.hand_over(self._commit)
            self._working = True
        except StoreError:  # The engine's loop will call the store itself and get the error.
            self.is_open = False
        return self._working

    def reopen(self) -> None:
        """Re-enable the fast path after the engine's loop has handled all failures."""
        with self._queue.lock:
            if not self.is_open and self._store is not None and self._failure is None:
                self.is_open = True
                if self._queue.waiting:
                    self.go()

    def take_failure(self) -> Failure | None:
        with self._queue.lock:
            failure, self._failure = self._failure, None
        if isinstance(failure, BaseException):
            raise failure
        return failure

    def _commit(self, apply: Apply) -> None:
        """Commit one batch. Batches are scheduled separately, so other work can use the store's thread."""
        batch = self._queue.take()
        failure: Failure | BaseException | None
        try:
            failure = self._batches.apply_here(batch, apply)
        except BaseException as error:  # An effectlog bug. The loop re-raises it and stops the engine.
            failure = error
        if failure is None:
            self._batches.notify_listeners(self._committed)
        with self._queue.lock:
            if failure is not None:
                self.is_open = False
                self._failure = failure
            else:
                self._queue.returned()
            self._working = False
            if self._queue.waiting:
                self.go()
            if not self.is_open or (self._queue.closing and not self._working):
                self._stopped()
