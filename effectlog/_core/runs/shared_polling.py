"""Lets one caller poll a run for all callers of this process that wait to execute it."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future

_SILENT_AFTER = 2.0
"""Seconds without a look after which another caller takes over, because a poller's loop may be blocked."""

_pollers: dict[tuple[int, object, str], Poller] = {}


class Poller:
    """One caller's wait for a run, on any event loop. A race between two callers only costs a read."""

    def __init__(self, engine: object, run_id: str, meanwhile: Callable[[], Awaitable[None]]) -> None:
        self._meanwhile = meanwhile
        self._key = os.getpid(), engine, run_id
        self.looked_at = 0.0
        self.left: Future[None] = Future()
        self.left.set_running_or_notify_cancel()  # A cancelled caller must not cancel the others.

    async def follow_another(self) -> bool:
        """Wait while another caller polls. Return False at once if this caller is the poller."""
        self.looked_at = time.monotonic()
        if (other := _pollers.setdefault(self._key, self)) is self:
            return False
        left = asyncio.wrap_future(other.left)
        try:
            while not (await asyncio.wait({left}, timeout=_SILENT_AFTER))[0]:
                await self._meanwhile()
                if time.monotonic() - other.looked_at > _SILENT_AFTER:
                    _pollers[self._key] = self
                    break
        finally:
            left.cancel()
        return True

    def close(self) -> None:
        """Have the other callers look for themselves. One of them becomes the poller."""
        if _pollers.get(self._key) is self:
            _pollers.pop(self._key, None)
        self.left.set_result(None)
