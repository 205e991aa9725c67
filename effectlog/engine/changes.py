"""Notifies listeners whenever this process or another may have changed the store.

``Changes`` runs on the engine's loop. Only ``listen``, ``unlisten`` and ``tell`` may be called from other
threads. A registered listener never misses a change.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from effectlog.store.protocol import Store

    Listener = Callable[[bool], object]
    """A callback. Its argument is True if a run is certainly due, so a worker can claim without checking."""


class Changes:
    """Watches the store for changes by other processes while any listener is registered."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._listeners: list[Listener] = []
        self._of_others: list[Listener] = []
        """The listeners that are not notified of this process's own commits."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._watch: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Attach to the running event loop after the store has been opened on it."""
        self._loop = asyncio.get_running_loop()
        if self._listeners or self._of_others:
            self._begin_watching()

    def end(self) -> None:
        """Stop watching, because the store is about to be closed."""
        self._loop = None
        if self._watch is not None:
            self._watch.cancel()

    def listen(self, listener: Listener, *, others: bool = False) -> None:
        """Call ``listener``, on the engine's or the store's thread, whenever the store may have changed.

        With ``others``, skip this process's batched commits, which notify their waiters directly.
        """
        (self._of_others if others else self._listeners).append(listener)
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # The loop has closed meanwhile.
                loop.call_soon_threadsafe(self._begin_watching)

    def unlisten(self, listener: Listener) -> None:
        for listeners in (self._listeners, self._of_others):
            with contextlib.suppress(ValueError):
                listeners.remove(listener)

    def tell(self, due: bool) -> None:
        """Notify listeners of a commit by this process. May be called from any thread."""
        for listener in list(self._listeners):
            listener(due)

    def notify_all(self) -> None:
        """Notify all listeners of a change that did not come from this process's batches."""
        for listener in [*self._listeners, *self._of_others]:
            listener(False)

    def _begin_watching(self) -> None:
        if self._loop is not None and (self._watch is None or self._watch.done()):
            self._watch = self._loop.create_task(self._watch_store())

    async def _watch_store(self) -> None:
        while (self._listeners or self._of_others) and self._loop is not None:
            await self._store.changed()
            self.notify_all()
