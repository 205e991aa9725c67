"""Applies batches to the store, and splits a failed batch to isolate the entry at fault.

``Batches`` has no queue and never sleeps: it returns entries that need a retry to the engine. An entry is
applied only if all earlier entries of its chain have been applied.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakSet

from effectlog import telemetry
from effectlog.engine.queue import Answer, Submission, deliver, fail
from effectlog.engine.store_outage import Outage
from effectlog.errors import StoreClosed, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.rules.working_set import needs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from effectlog.engine.waiters import Waiters
    from effectlog.store.commands import Command, Outcome
    from effectlog.store.protocol import Apply, Store

logger = logging.getLogger("effectlog")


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
