"""How a store tells each worker of a fleet when to look for work. This is not part of the public protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, runtime_checkable

from msgspec import Struct

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from effectlog.store.commands import Claim
    from effectlog.store.protocol import Due


class Claimant(Struct, frozen=True):
    """A worker, as its lookout knows it. The functions are thread-safe.

    ``wake(True)`` makes it claim, ``wake(False)`` read ``look_at`` again, and ``alarm()`` check other owners.
    """

    owner: str
    lease: float
    tasks: Callable[[], Iterable[str]]
    wake: Callable[[bool], None]
    alarm: Callable[[], None]


class Lookout(Protocol):
    """Tells one worker when to look for due and abandoned runs. Only ``due`` runs on the store's loop."""

    ready: bool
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
        """Like ``Store.due``, but ``look_at`` replaces ``next_in``."""
        ...

    def claimed(self, claim: Claim, runs: int) -> None:
        """Note how many runs a claim has taken."""

    def set_ready(self, ready: bool) -> None:
        """Note that the worker has room, or else leave the runs that ``due`` has just found to others."""

    def close(self) -> None:
        """Leave all runs to others."""


@runtime_checkable
class TakesTurns(Protocol):
    """A store that shares out the looking. On any other, every worker answers every change."""

    def lookout(self, worker: Claimant) -> Lookout:
        """Return a lookout for the worker. Thread-safe."""
        ...
