"""Applies commands in a transaction that is rolled back, for the store check at open.

No other connection ever sees a dry run's writes, even if the process is killed partway through.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeVar, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from effectlog.clock import Clock
    from effectlog.store.commands import Command, Outcome
    from effectlog.store.rows import StoredRun

T = TypeVar("T")


class DryRunTarget(Protocol):
    """The subset of ``Store`` that a dry run needs."""

    @property
    def clock(self) -> Clock: ...

    async def apply(self, commands: Sequence[Command]) -> list[Outcome]:
        """Apply commands like ``Store.apply``, but without committing them."""
        ...

    async def get(self, run_id: str) -> StoredRun | None: ...


@runtime_checkable
class SupportsDryRun(Protocol):
    """A store that can apply commands and then roll them back."""

    async def dry_run(self, use: Callable[[DryRunTarget], Awaitable[T]]) -> T:
        """Run ``use`` on this store in one transaction, then roll the transaction back."""
        ...


class DryRunStore:
    """A ``DryRunTarget`` built from an apply function and a load function."""

    def __init__(
        self,
        clock: Clock,
        apply: Callable[[Sequence[Command]], Awaitable[list[Outcome]]],
        load: Callable[[Sequence[str]], Awaitable[list[StoredRun]]],
    ) -> None:
        self._clock = clock
        self._apply = apply
        self._load = load

    @property
    def clock(self) -> Clock:
        return self._clock

    async def apply(self, commands: Sequence[Command]) -> list[Outcome]:
        return await self._apply(commands)

    async def get(self, run_id: str) -> StoredRun | None:
        found = await self._load([run_id])
        return found[0] if found else None
