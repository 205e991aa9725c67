"""Tells each worker when to look for work, through a *poller*. This is not part of the public protocol."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, runtime_checkable

from msgspec import Struct

from effectlog.store.commands import Claim
from effectlog.store.protocol import Due, Store
from effectlog.store.rows import StoredRun


class Claimant(Struct, frozen=True):
    """A worker, as its poller knows it. The functions are thread-safe.

    ``wake(True)`` makes it claim, ``wake(False)`` read ``look_at`` again, and ``alarm()`` check other owners.
    """

    owner: str
    lease: float
    tasks: Callable[[], Iterable[str]]
    wake: Callable[[bool], None]
    alarm: Callable[[], None]


class Poller(Protocol):
    """Tells one worker when to look for due and abandoned runs. Only ``due`` runs on the store's loop."""

    ready: bool
    """Whether other workers rely on this one to take its turn."""
    due_from: float
    """The value for ``Claim.due_from``."""

    @property
    def look_at(self) -> float:
        """The monotonic time at which the worker must call ``due``."""
        ...

    @property
    def alert(self) -> bool:
        """Whether a run may have lost its owner. Until then, the worker checks no owner and no lease."""
        ...

    async def due(self, tasks: Sequence[str]) -> Due:
        """Like ``Store.due``, but ``look_at`` may replace ``next_in``."""
        ...

    def should_wake_parents(self, planned_at: float, /) -> bool:
        """Whether to act on the next ``Due.to_wake``, which the worker planned for this monotonic time."""
        ...

    def should_poll_after(self, runs: Sequence[StoredRun], /) -> bool:
        """Whether due runs may go unnoticed after a claim that took these and had room for more."""
        ...

    def claimed(self, claim: Claim, runs: int) -> None:
        """Note how many runs a claim has taken."""

    def set_ready(self, ready: bool) -> None:
        """Note that the worker has room, or else leave the runs that ``due`` has just found to others."""

    def close(self) -> None:
        """Leave all runs to others."""


class AlwaysAlert:
    """The poller on a store whose workers don't take turns: every worker answers every change."""

    ready = False
    due_from = -math.inf
    look_at = math.inf
    alert = True

    def __init__(self, store: Store) -> None:
        self._store = store

    async def due(self, tasks: Sequence[str]) -> Due:
        return await self._store.due(tasks)

    def should_wake_parents(self, planned_at: float) -> bool:
        return time.monotonic() >= planned_at  # Otherwise all workers would try it at every change.

    def should_poll_after(self, _runs: Sequence[StoredRun]) -> bool:
        return True

    def claimed(self, claim: Claim, runs: int) -> None: ...
    def set_ready(self, ready: bool) -> None: ...
    def close(self) -> None: ...


@runtime_checkable
class TakesTurns(Protocol):
    """A store that shares out the looking. Any other gets ``AlwaysAlert``."""

    def lookout(self, worker: Claimant) -> Poller:
        """Return a poller for the worker. Thread-safe."""
        ...
