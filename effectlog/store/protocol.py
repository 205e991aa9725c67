"""What effectlog asks of a store: apply a batch of commands in one transaction, and a few reads.

A store keeps rows and holds a transaction; the rules stand in ``effectlog.store.rules``. On return of
``apply`` everything it reports is durable. Every method raises ``StoreError`` and nothing else.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, cast, runtime_checkable

from msgspec import Struct, structs

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager, AbstractContextManager
    from os import PathLike

    from effectlog.clock import Clock
    from effectlog.model import RunState
    from effectlog.store.commands import Command, Outcome, Renew, Subscription
    from effectlog.store.rows import (
        EffectRow,
        LimitRow,
        MarkRow,
        Place,
        RunEnd,
        RunRow,
        ScheduleRow,
        StoredDoubt,
        StoredRun,
        StoredSummary,
    )


class RunFilter(Struct, frozen=True):
    """Which runs to list, newest first: by ``created_at``, and those of one moment as they were made.

    A run is listed if it meets all that is given. ``error`` is the type of its error: its whole path, or what
    follows the last dot of it. ``since`` is the first ``created_at``, ``until`` the first one too late.
    ``message`` is a part of its error's message: callers of a store look at the whole themselves, so one that
    leaves this out is slower and no less right.
    ``before`` is the id of a run to go on from; where that run is gone, those go on whose ids are less than
    its own: ids sort by time.
    """

    state: RunState | None = None
    task: str | None = None
    limit: int = 100
    before: str | None = None
    idempotency_key: str | None = None
    correlation_id: str | None = None
    parent_id: str | None = None
    error: str | None = None
    message: str | None = None
    since: float | None = None
    until: float | None = None


class FailureRow(Struct, frozen=True):
    """A dead letter and what it died of: as little as a summary of many of them needs."""

    id: str
    task: str
    error_type: str | None
    error_message: str | None
    created_at: float
    finished_at: float


class Due(Struct, frozen=True):
    """Whether runs are due now, and in how many seconds the next one becomes due that is not yet.

    ``to_wake``: runs that wait for others of which one has ended, of any task, ``TO_WAKE`` at most.
    """

    now: bool
    next_in: float | None
    to_wake: tuple[str, ...] = ()


TO_WAKE = 100
"""Runs that one look at what is due names at most."""


class WorkerRow(Struct, frozen=True):
    """A worker as it last reported itself. ``tasks``: what ``reported_tasks`` made."""

    owner: str
    worker: str
    host: str
    pid: int
    concurrency: int
    beat_at: float
    claimed_at: float | None
    tasks: tuple[str, ...] = ()
    limits: dict[str, int] = {}
    """``concurrency=`` of those tasks that have one."""

    def __post_init__(self) -> None:
        limited = [found for task in self.tasks if (found := _LIMITED.fullmatch(task)) is not None]
        if limited:
            names = tuple(task for task in self.tasks if _LIMITED.fullmatch(task) is None)
            structs.force_setattr(self, "tasks", names)
            structs.force_setattr(self, "limits", {found[1]: int(found[2]) for found in limited})


_LIMITED = re.compile(r"(.+) \(concurrency=(\d{1,9})\)", re.DOTALL)


def reported_tasks(limits: Mapping[str, int | None]) -> tuple[str, ...]:
    """What a worker reports as its tasks: their names, and a text for each that has a limit.

    An earlier build takes such a text for the name of a task of which there is no run.
    """
    limited = [f"{name} (concurrency={limit})" for name, limit in limits.items() if limit is not None]
    return tuple(sorted([*limits, *limited]))


class Liveness(Protocol):
    """Knows whether an owner's process is gone, where the operating system or the server can tell."""

    async def hold(self, owner: str) -> None:
        """Begin to be alive as ``owner``; on return every other process can see it."""

    async def drop(self, owner: str) -> None:
        """Stop being alive as ``owner``."""

    async def dead(self, owners: frozenset[str], *, rebooted: bool = False) -> frozenset[str]:
        """Those of ``owners`` that are certainly gone. Doubt counts as alive: the lease decides.

        ``rebooted`` says that these owners' leases are in a clock that no longer runs, so that
        no sign of life is enough.
        """
        ...

    async def forget(self, owner: str) -> None:
        """Clear away what an owner known to be dead left behind."""


class Store(Protocol):
    """A transactional applier of commands."""

    @property
    def name(self) -> str:
        """The store's address as people may see it, without a password."""
        ...

    @property
    def clock(self) -> Clock:
        """The clocks that this store's callers use."""
        ...

    @property
    def liveness(self) -> Liveness:
        """Who of the owners is gone."""
        ...

    async def open(self) -> None:
        """Connect, check and migrate; raises ``StoreRefused`` with the reason and the advice."""

    async def close(self) -> None:
        """Release every resource; what was applied stays durable."""

    async def apply(self, commands: Sequence[Command]) -> list[Outcome]:
        """Apply all commands in order in one transaction and return their outcomes in that order.

        A command whose run is kept by somebody else's open transaction comes back ``Refusal.BUSY``.
        """
        ...

    async def changed(self) -> None:
        """Return when another process may have changed something, or after a poll interval."""

    async def get(self, run_id: str) -> StoredRun | None:
        """Read one run whole."""
        ...

    async def summary(self, run_id: str) -> StoredSummary | None:
        """Read one run as a list shows it."""
        ...

    async def find(self, query: RunFilter) -> list[StoredSummary]:
        """List runs, newest first. Reads no stored value: a page of runs may hold gigabytes.

        It must not take longer for the runs that a filter leaves out: each needs an index of its own.
        """
        ...

    async def states(self, run_ids: Sequence[str]) -> dict[str, RunState]:
        """The states of these runs; unknown ids are left out."""
        ...

    async def ends(self, run_ids: Sequence[str]) -> dict[str, RunEnd | None]:
        """How these runs ended or that they are held, and None for unknown ones; the others are left out.

        What it returns is as durable as a write: whoever learns of it acts on it.
        """
        ...

    async def due(self, tasks: Sequence[str]) -> Due:
        """Whether runs of these tasks are due."""
        ...

    async def owners(self) -> dict[str, str]:
        """Every owner of a running run, with the identity of the clock its lease is in."""
        ...

    async def lapsed(self, dead_owners: frozenset[str]) -> list[RunRow]:
        """The running runs that nobody owns any more."""
        ...

    async def subscriptions(self, event: str) -> list[Subscription]:
        """The tasks subscribed to an event."""
        ...

    async def schedules(self) -> list[ScheduleRow]:
        """Every task's schedule, with the state of its last run."""
        ...

    async def limits(self) -> list[LimitRow]:
        """The limits of destinations that requests were counted for, or that asked for a pause, by name."""
        ...

    async def workers(self) -> list[WorkerRow]:
        """The workers that have reported themselves and not left."""
        ...

    async def health(self) -> dict[str, object]:
        """Facts for ``doctor``: counts by state, pending runs by task, sizes, oldest doubt."""
        ...


@runtime_checkable
class Concurrent(Protocol):
    """A store that takes several transactions at a time: a heartbeat need not wait for other writes."""

    async def renew(self, command: Renew) -> Outcome:
        """Apply one renewal beside whatever else is being applied."""
        ...


Apply: TypeAlias = "Callable[[Sequence[Command]], list[Outcome]]"


class Threaded(Protocol):
    """A store that applies batches on its own thread, where others may do so without a loop between."""

    def hand_over(self, work: Callable[[Apply], None]) -> None:
        """Call ``work`` on that thread, after what was handed over before, with a blocking ``apply``."""
        ...


def threaded(store: Store) -> Threaded | None:
    """The store as one with a thread, if it is.

    Where ``apply`` was overridden or wrapped, that is to be called.
    """
    applies = next((cls for cls in type(store).__mro__ if "apply" in vars(cls)), object)
    return cast("Threaded", store) if "hand_over" in vars(applies) else None


@runtime_checkable
class ListsNames(Protocol):
    """A store that knows what its runs are called, for people who know only a part of it."""

    async def ids_with(self, part: str, limit: int) -> list[str]:
        """The ids that begin or end with this text, ``limit`` of them at most. May read all ids."""
        ...

    async def task_names(self) -> list[str]:
        """Every task of which a run is stored, each once."""
        ...


@runtime_checkable
class ListsKeys(Protocol):
    """A store that finds idempotency keys which differ from a typed one in blanks alone."""

    async def keys_like(self, key: str, blanks: str) -> list[str]:
        """The keys that differ from ``key`` in nothing but the characters of ``blanks``.

        May return others too, and may read all keys.
        """
        ...


@runtime_checkable
class ListsWholeRuns(Protocol):
    """A store that reads many runs whole in one read, and knows before how many bytes that takes.

    Without it ``get`` reads each run when a program looks at the values of a listed one.
    """

    async def find_whole(self, query: RunFilter, most: int) -> list[StoredRun] | list[StoredSummary]:
        """As ``find``, but the runs are whole if they take at most this many bytes together.

        If they take more, none of their values is read, and each summary has its ``size``.
        """
        ...

    async def get_many(self, run_ids: Sequence[str]) -> list[StoredRun]:
        """Read these runs whole, in this order; unknown ids are left out."""
        ...


@runtime_checkable
class ListsDoubts(Protocol):
    """A store that finds the effects without a known outcome beside any number of runs."""

    async def unsettled(
        self, limit: int, *, after: Place | None = None, operation_id: str | None = None
    ) -> list[StoredDoubt]:
        """Those after this place, the first requested first; with ``operation_id`` only those that have it.

        What of them can't be read is left out, so only an empty page is known to be the last.
        """
        ...


@runtime_checkable
class ListsOutcomes(Protocol):
    """A store that finds what became of effects, for whoever compares that with the destination's word."""

    async def outcomes(
        self, limit: int, since: float, until: float, *, after: tuple[str, str] = ("", "")
    ) -> list[EffectRow]:
        """Effects that failed, have had several operation ids, or were completed in this time.

        Those after this (run id, key), in an order of the store's own. May read all effects. What can't be
        read is left out, so only an empty page is known to be the last.
        """
        ...


@runtime_checkable
class CountsDeadLetters(Protocol):
    """A store that counts its dead letters, without which ``doctor`` can't warn of them."""

    async def dead_letters(self, since: float) -> dict[str, int]:
        """How many runs of which task have failed since that wall time, and still are failed."""
        ...


class Backlog(Struct, frozen=True):
    """What is left to do in a store, and to decide. Ages are in seconds, by the store's clock.

    ``states``: how many runs are in each state that is no end. ``due``: how long ago the oldest run of a task
    that waits for a worker was due; 0 where none is. ``dead_letters``: how many runs of a task have failed
    and still are failed. ``doubts``: how many effects in doubt no attempt is going to answer; None where the
    store doesn't say.
    """

    states: dict[str, int]
    due: dict[str, float]
    dead_letters: dict[str, int]
    doubts: int | None
    oldest_doubt: float


@runtime_checkable
class TellsBacklog(Protocol):
    """A store that tells its backlog beside any number of runs that have ended, for metrics."""

    async def backlog(self) -> Backlog:
        """Counts and ages as of now."""
        ...

    async def parked(self) -> dict[str, int]:
        """How many runs wait for what kind of thing. May read every waiting run."""
        ...


@runtime_checkable
class SumsUpRuns(Protocol):
    """A store that can say how many runs there are, and what failed, without reading each run."""

    async def count(self, query: RunFilter) -> int:
        """How many runs the filter finds; it stops counting at the filter's limit. ``before`` is left out."""
        ...

    async def failures(self, limit: int) -> list[FailureRow]:
        """The runs that are ``failed``, those made last first, ``limit`` at most."""
        ...


@runtime_checkable
class ListsQuestions(Protocol):
    """A store that finds what people are asked, over all its runs."""

    async def questions(self) -> list[MarkRow]:
        """The questions that nobody has answered, of runs that have not ended, in the order of asking.

        Those that have expired are among them: ``questions.is_open`` of the rules tells.
        """
        ...


@runtime_checkable
class TellsNextExpiry(Protocol):
    """A store that can tell when the next lease ends, so that a takeover need not wait for the next look."""

    async def next_lapse(self) -> float | None:
        """Seconds until the next lease of a running run ends; None where none is to end."""
        ...


@runtime_checkable
class TellsWhoWrites(Protocol):
    """A store with one write lock, which knows whether a transaction of its callers' keeps it."""

    def open_in_this_process(self) -> object:
        """Something that stays equal while one such transaction is open; None where none is known."""
        ...


@runtime_checkable
class JoinsTransactions(Protocol):
    """A store that can apply commands inside a transaction that somebody else began on its database."""

    async def apply_within(self, transaction: Any, commands: Sequence[Command]) -> list[Outcome]:
        """Apply them; stored if the transaction commits, gone if not.

        Where one is refused or late, none is.
        """
        ...

    def apply_within_sync(self, transaction: Any, commands: Sequence[Command]) -> list[Outcome]:
        """As ``apply_within``, on a connection of a blocking driver."""
        ...


@runtime_checkable
class AwaitedTransactions(JoinsTransactions, Protocol):
    """A store that opens transactions for async effects, each with ``connection`` and ``await commit()``."""

    def transaction(self) -> AbstractAsyncContextManager[Any]:
        """A transaction that is rolled back unless it is committed."""
        ...


@runtime_checkable
class BlockingTransactions(JoinsTransactions, Protocol):
    """A store that opens transactions for sync effects, each with ``connection`` and ``commit()``."""

    def transaction_sync(self) -> AbstractContextManager[Any]:
        """A transaction that is rolled back unless it is committed."""
        ...


@runtime_checkable
class BacksUp(Protocol):
    """A store that can copy itself into a file while it is in use."""

    async def backup(self, path: str | PathLike[str]) -> None:
        """Copy what is stored at one moment into a new file; durable on return."""
        ...


@runtime_checkable
class OpensForReading(Protocol):
    """A store that can be opened with fewer rights where nothing is going to be written."""

    def for_reading(self) -> None:
        """Say so, before ``open``."""
        ...


@runtime_checkable
class TellsMigrations(Protocol):
    """A store that knows what its ``open`` has added to the schema: the names of migrations, in order."""

    migrated: tuple[str, ...]


@runtime_checkable
class RemembersProof(Protocol):
    """A store that remembers, with its schema, that it passed the check at open."""

    async def mark(self) -> str | None:
        """The mark that was set since the newest migration."""
        ...

    async def set_mark(self, mark: str) -> None:
        """Keep a mark with the newest migration."""
