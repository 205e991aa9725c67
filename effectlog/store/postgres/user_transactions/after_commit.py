"""Announces the news of callers' transactions once they have committed.

No driver reports a commit, but its connection shows for free that a transaction has ended. The server is
asked then, and also each time that a transaction's age doubles, because the next one may have begun unseen.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from effectlog.store.caller_transactions import in_postgres_transaction
from effectlog.store.postgres.news import News, merged
from effectlog.store.sql.statements import Fetch

_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.001, 0.05
"""Seconds between looks at the connections. In between, it is a tenth of the youngest transaction's age."""
_FIRST_QUERY = 0.01
"""The age in seconds at which the server is first asked about a transaction that seems to be open."""


@dataclass(slots=True)
class _Open:
    news: News
    driver: Any
    since: float
    query_at: float


class AfterCommit:
    """Watches callers' transactions from the running event loop, with one statement for all of them."""

    def __init__(self, fetch: Fetch, announce: Callable[[News], None]) -> None:
        self._fetch = fetch
        self._announce = announce
        self._open: dict[str, _Open] = {}
        self._changed = asyncio.Event()
        self._watching: asyncio.Task[None] | None = None
        self._closed = False
        self._pid, self._loop = os.getpid(), asyncio.get_running_loop()
        self._context = contextvars.copy_context()  # Keeps the statements out of a caller's traces.

    def announce(self, news: News, transaction_id: str, driver: Any) -> None:
        """Announce the news if and when the transaction on this connection commits. Thread-safe."""
        with contextlib.suppress(TypeError):  # A loan from asyncpg's pool, which keeps it alive anyway.
            driver = weakref.proxy(driver)  # A dropped connection must still close, and free its locks.
        if os.getpid() == self._pid:
            with contextlib.suppress(RuntimeError):  # The loop has closed.
                self._loop.call_soon_threadsafe(
                    self._add, news, transaction_id, driver, context=self._context
                )

    async def close(self) -> None:
        """Announce the rest without asking. If it hasn't committed, a worker looks for it in vain."""
        self._closed = True
        while self._open:
            self._announce(self._open.popitem()[1].news)
        self._changed.set()
        if self._watching is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._watching, 1.0)

    def _add(self, news: News, transaction_id: str, driver: Any) -> None:
        if self._closed:
            return
        if earlier := self._open.get(transaction_id):
            news = merged(earlier.news + news)
        self._open[transaction_id] = _Open(news, driver, now := time.monotonic(), now + _FIRST_QUERY)
        self._changed.set()
        self._watching = self._watching or self._loop.create_task(self._watch())

    async def _watch(self) -> None:
        try:
            while self._open:
                age = time.monotonic() - max(one.since for one in self._open.values())
                self._changed.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(max(age / 10, _SHORTEST_PAUSE), _LONGEST_PAUSE)):
                        await self._changed.wait()
                await self._look()
        finally:
            self._watching = None

    async def _look(self) -> None:
        now = time.monotonic()
        # These are dropped whatever the server says, because after a failover it may not know them.
        committed = {key: False for key, one in self._open.items() if not in_postgres_transaction(one.driver)}
        if not committed and all(now < one.query_at for one in self._open.values()):
            return
        for one in self._open.values():
            one.query_at = max(one.query_at, 2 * now - one.since)
        with contextlib.suppress(Exception):  # The workers' polls find the runs.
            committed.update(map(tuple, await self._fetch("ended_transactions", list(self._open))))
        for key in committed.keys() & self._open.keys():
            news = self._open.pop(key).news
            if committed[key]:
                self._announce(news)
