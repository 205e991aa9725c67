"""Defines the outcomes that a store returns for commands, as immutable values."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, TypeAlias

from msgspec import Struct

if TYPE_CHECKING:
    from effectlog.model import RunState
    from effectlog.store.rate_limits import Turn
    from effectlog.store.rows import EffectRow, MarkRow, StoredRun


class Refusal(StrEnum):
    """Why a command was refused."""

    NOT_OWNER = "not owner"
    NOT_FOUND = "not found"
    CHANGED = "changed"
    NOT_IN_DOUBT = "not in doubt"
    BEING_EXECUTED = "being executed"
    OWNER_ALIVE = "owner alive"
    WRONG_STATE = "wrong state"
    CANCELLING = "cancelling"
    CONFLICT = "conflict"
    """A different value is already stored, and is returned in ``mark``."""
    EARLY = "early"
    """The deadline has not passed yet."""
    UNAPPROVED = "unapproved"
    """The request needs an approval, and no person has approved this exact request."""
    REJECTED = "rejected"
    """A person rejected the request, or the question expired. The answer is returned in ``mark``."""
    NOT_ASKED = "not asked"
    """The question doesn't exist or is no longer valid."""
    LATE = "late"
    """The question has expired."""
    LATER = "later"
    """The destination's rate limit allows no request now. ``turn`` gives the retry delay."""
    BUSY = "busy"
    """Another open transaction holds a lock. Nothing changed, and a retry may succeed."""


class Refused(Struct, frozen=True):
    """The command's precondition failed. ``effect`` and ``state`` are the currently stored values."""

    reason: Refusal
    state: RunState | None = None
    effect: EffectRow | None = None
    mark: MarkRow | None = None
    turn: Turn | None = None


class Done(Struct, frozen=True):
    """The command was applied and returns no data."""


class Created(Struct, frozen=True):
    """The runs that now have the idempotency key, and the argument fingerprints stored with the key."""

    run_ids: tuple[str, ...]
    created: bool
    fingerprints: str


class Claimed(Struct, frozen=True):
    """The newly claimed runs, with payloads and journals. ``now`` is the store's wall-clock time."""

    runs: tuple[StoredRun, ...]
    now: float


class Renewed(Struct, frozen=True):
    """The ids of runs that the owner has lost, and of runs whose cancellation was requested.

    Runs in ``blocked`` were neither renewed nor lost, because another open transaction has locked them.
    """

    lost: frozenset[str]
    cancelling: frozenset[str]
    blocked: frozenset[str] = frozenset()


class EffectStored(Struct, frozen=True):
    """The effect as it is stored now. ``late`` says that the outcome was kept as evidence only."""

    effect: EffectRow
    late: bool = False


class MarkStored(Struct, frozen=True):
    """The stored mark, the current state of its run, and the store's wall-clock time."""

    mark: MarkRow
    state: RunState
    now: float


class RunMoved(Struct, frozen=True):
    """The run's current state. ``changed`` is false if the run was left as it was, e.g. already ended."""

    state: RunState
    changed: bool = True


class Ticked(Struct, frozen=True):
    """The runs that a tick created. If it was skipped, ``skipped_for`` is the unfinished earlier run."""

    run_ids: tuple[str, ...]
    skipped_for: str | None = None


class Purged(Struct, frozen=True):
    """The number of runs deleted. A count below the limit means that no eligible run is left."""

    count: int


Outcome: TypeAlias = (
    Refused | Done | Created | Claimed | Renewed | EffectStored | MarkStored | RunMoved | Ticked | Purged
)
