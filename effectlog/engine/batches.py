"""Group commit: queues commands, applies them in batches, and returns each outcome to its caller."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import deque
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakSet

from msgspec import Struct, field

from effectlog import telemetry
from effectlog.engine.store_outage import Outage
from effectlog.errors import StoreClosed, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.rules.working_set import needs

if TYPE_CHECKING:
    import asyncio
    import concurrent.futures
    from collections.abc import Callable, Sequence

    from effectlog.engine.run_ends import Waiters
    from effectlog.store.commands import Chain, Command, Outcome
    from effectlog.store.protocol import Apply, Store, Threaded

logger = logging.getLogger("effectlog")

# --- Queues commands for the engine in order, and delivers their outcomes to the callers --------------------
# The queue is independent of the store and the engine's loop. Each entry gets exactly one result or error.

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


# --- Applies batches to the store, and splits a failed batch to isolate the entry at fault ------------------
# ``Batches`` has no queue and never sleeps: it returns entries that need a retry to the engine. An entry is
# applied only if all earlier entries of its chain have been applied.


class Failure(NamedTuple):
    """Entries that could not be committed, and why."""

    entries: list[Submission]
    error: StoreError


class Batches:
    """Applies batches, on the engine's loop or on the store's own thread, but never on both at a time."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.outage = Outage()
        self.waiters: Waiters | None = None
        """The callers to notify when a batch ends a run."""
        self.commits = 0
        self._news = False
        """Whether listeners still need to be notified of a commit that unblocks a caller or makes work due.
        """
        self._due = False
        """Whether a commit since the last notification created runs that are due immediately."""
        self.errors: WeakSet[StoreError] = WeakSet()
        """The errors raised to callers that are known to come from this store."""

    async def apply(self, batch: list[Submission]) -> list[Submission]:
        """Commit a batch. Return the entries to retry after a delay."""
        batch = self._to_do(batch)
        if not batch:
            return []
        began, commands = time.monotonic(), _commands(batch)
        try:
            outcomes = await self._store.apply(commands)
        except Exception as error:
            return await self.after(self._failure(batch, error, began))
        failure = self._succeed(batch, commands, outcomes, began)
        return await self.after(failure) if failure else []

    def apply_here(self, batch: list[Submission], apply: Apply) -> Failure | None:
        """Commit a batch on this thread. Return any failure, which the caller must pass to ``after``."""
        batch = self._to_do(batch)
        if not batch:
            return None
        began, commands = time.monotonic(), _commands(batch)
        try:
            outcomes = apply(commands)
        except Exception as error:
            return self._failure(batch, error, began)
        return self._succeed(batch, commands, outcomes, began)

    def _succeed(
        self, batch: list[Submission], commands: list[Command], outcomes: list[Outcome], began: float
    ) -> Failure | None:
        self.commits += 1
        self.outage.answered("write")
        if self.waiters:
            self.waiters.committed(commands, outcomes)
        self._news = self._news or any(map(_is_news, commands, outcomes))
        self._due = self._due or any(map(_is_due, commands, outcomes))
        busy = self._hand_out(batch, outcomes)
        telemetry.committed(self._store.name, len(outcomes), time.monotonic() - began)
        return Failure(busy, _kept_locked(busy)) if busy else None

    def notify_listeners(self, tell: Callable[[bool], None]) -> None:
        """Call ``tell`` if a commit since the last notification may matter to a listener."""
        if self._news:
            due, self._news, self._due = self._due, False, False
            tell(due)

    def _failure(self, batch: list[Submission], error: Exception, began: float) -> Failure:
        if isinstance(error, StoreError):
            self.outage.failed("write", error, began)
            return Failure(batch, error)
        logger.error("effectlog: a batch could not be applied", exc_info=error)
        defect = StoreError(f"{self._store.name}: {type(error).__qualname__}: {error}", transient=False)
        defect.__cause__ = error
        return Failure(batch, defect)

    @staticmethod
    def _to_do(batch: list[Submission]) -> list[Submission]:
        """Fail the entries whose chain is broken. Return the entries that still need an outcome."""
        broken = [entry for entry in batch if entry.chain is not None and entry.chain.broken is not None]
        for entry in broken:
            assert entry.chain is not None  # noqa: S101 - see above
            deliver([(entry, None, entry.chain.broken)])
        return [entry for entry in batch if not entry.answered]

    @staticmethod
    def _hand_out(batch: list[Submission], outcomes: list[Outcome]) -> list[Submission]:
        """Deliver the outcomes. Return the entries that are still blocked by other sessions' transactions."""
        answers: list[Answer] = []
        busy: list[Submission] = []
        at = 0
        for entry in batch:
            end = at + len(entry.left)
            whole = entry.take(outcomes[at:end])
            at = end
            if whole is None:
                busy.append(entry)
            else:
                answers.append((entry, whole, None))
        deliver(answers)
        return busy

    async def after(self, failure: Failure) -> list[Submission]:
        """Handle a failed batch. Return the entries to retry after a delay."""
        batch, error = failure
        if len(batch) > 1 and not error.transient:
            return await self._apply_apart(batch)
        now = time.monotonic()
        # A store that is closed or gone never recovers.
        for_good = isinstance(error, StoreClosed) or error.reason is StoreTrouble.STORE_GONE
        locked = error.reason is StoreTrouble.RUN_LOCKED
        again = [
            entry
            for entry in batch
            if not for_good and (error.transient or entry.insist) and not entry.is_over(now, locked=locked)
        ]
        self.give_up([entry for entry in batch if entry not in again], error)
        return again

    def give_up(self, entries: Sequence[Submission], error: StoreError) -> None:
        """Fail the entries. If one of them records an outcome, all later writes in its chain fail too."""
        self.outage.failed("write", error)  # The store may have timed out without reporting an error.
        for entry in entries:
            # Failing to end an attempt doesn't break its chain: pending outcomes may still be recorded.
            if entry.linger and entry.chain is not None:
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
    return type(command) not in (c.StartEffect, c.Renew, c.Claim)


def _is_due(command: Command, outcome: Outcome) -> bool:
    """Whether the command created a run that can be claimed immediately."""
    if type(command) is not c.CreateRuns or type(outcome) is not c.Created or not outcome.created:
        return False
    return any(run.due_at_once for run in command.runs)


def _commands(batch: Sequence[Submission]) -> list[Command]:
    return [command for entry in batch for command in entry.left]


def _kept_locked(entries: Sequence[Submission]) -> StoreError:
    runs = ", ".join(sorted(needs(_commands(entries)).runs))
    return StoreError(
        f"run {runs} is locked by another session's open transaction; end that session if it is idle in a "
        "transaction, but never if it waits for a standby (wait_event 'SyncRep')",
        transient=True,
        reason=StoreTrouble.RUN_LOCKED,
    )


# --- Commits directly on the store's thread, if it has one, saving two thread switches per record -----------
# The engine's loop handles all failures, and the fast path pauses until it has done so. The fast path and the
# loop never commit at the same time, so records stay in order.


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
