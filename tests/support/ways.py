"""Which way a batch goes on PostgreSQL: on the loop or the commit thread, on cached rows or loaded ones."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from typing import Any

from effectlog.store import commands as c
from effectlog.store.postgres.store import PostgresStore
from support.polling import eventually


class OnThread(PostgresStore):
    """Sends ``apply`` the way of the engine's batches. A plain store's ``apply`` stays on the loop."""

    async def open(self) -> None:
        await super().open()
        await self.apply([c.RemoveWorker("none")])  # The loop commits a store's first batch.
        await eventually(self._connects, timeout=30)  # On a busy machine, a short time limit may end a try.

    async def _connects(self) -> bool:
        await self.apply([c.RemoveWorker("none")])
        return self._thread is None or self._thread._pipeline is not None

    async def apply(self, commands: Any) -> list[c.Outcome]:
        if self._thread is None:
            return await super().apply(commands)
        done: Future[list[c.Outcome]] = Future()
        done.set_running_or_notify_cancel()

        def work(apply: Any) -> None:
            try:
                done.set_result(apply(commands))
            except Exception as error:
                done.set_exception(error)

        self.hand_over(work)
        return await asyncio.wrap_future(done)

    async def renew(self, command: c.Renew) -> c.Outcome:
        return (await super().apply([command]))[0]


WAYS = {"loop": PostgresStore, "thread": OnThread}


def stored_at_once(store: PostgresStore, stored: list[bool] | None = None) -> list[bool]:
    """For each batch that the store decides on what it knows: whether that was stored."""
    stored = [] if stored is None else stored
    known = store._applier.known
    decide, keep = known.decide, known.keep
    tried = []

    def deciding(commands: Any) -> Any:
        if (decided := decide(commands)) is not None:
            tried.append((len(stored), decided.working_set))
            stored.append(False)
        return decided

    def keeping(working_set: Any) -> None:
        for at, decided in tried[-1:]:
            stored[at] |= decided is working_set
        keep(working_set)

    known.decide, known.keep = deciding, keeping  # type: ignore[method-assign]
    return stored
