"""Runs a crash matrix round in a PostgreSQL schema and simulates the death of owners."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from effectlog._core.context import place
from effectlog.store.postgres.schema import drop_schema, let_time_pass
from effectlog.store.postgres.store import PostgresStore


@dataclass(frozen=True, slots=True)
class Schema:
    """One round's schema, in the PostgreSQL database that also holds the task's own tables."""

    address: str
    name: str

    def store(self) -> PostgresStore:
        return RoundStore(self.address, schema=self.name)

    async def presume_dead(self, store: Any) -> None:
        await store.liveness.let_go()

    async def let_time_pass(self, seconds: float) -> None:
        await let_time_pass(self.address, self.name, seconds)

    async def remove(self) -> None:
        await drop_schema(self.address, self.name)


class RoundStore(PostgresStore):
    """A PostgreSQL store for simulated processes, which can die while the real process keeps running."""

    def __init__(self, dsn: str, *, schema: str) -> None:
        super().__init__(dsn, schema=schema)
        self._others = OthersAreDead(self._liveness)

    @property
    def liveness(self) -> Any:
        return self._others

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        async with contextlib.AsyncExitStack() as stack:
            token = place.set(None)  # Don't report this connection as network use by the task body.
            try:
                opened = await stack.enter_async_context(super().transaction())
            finally:
                place.reset(token)
            yield opened


class OthersAreDead:
    """Simulated liveness, in which each new owner considers all other owners dead.

    The server can't detect a simulated death, because the real process and its session stay alive.
    """

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self._own: set[str] = set()

    async def hold(self, owner: str) -> None:
        self._own.add(owner)
        await self._inner.hold(owner)

    async def drop(self, owner: str) -> None:
        if owner in self._own:
            self._own.discard(owner)
            await self._inner.drop(owner)

    async def dead(self, owners: frozenset[str], *, rebooted: bool = False) -> frozenset[str]:
        del rebooted
        return owners - self._own

    async def forget(self, owner: str) -> None:
        """Do nothing: a stale owner is still running, so its liveness record is kept."""

    async def let_go(self) -> None:
        """Release the locks that show the server that this store's owners are alive."""
        for owner in list(self._own):
            await self.drop(owner)

    def abandon(self) -> None:
        """Simulate process death: forget the owners without releasing their locks."""
        self._own.clear()
