"""Makes a starting worker wait until its store is reachable.

The worker waits because supervisors give up on a process that keeps exiting. A permanent error, such as a
wrong password or a missing directory, still ends the worker immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import time
from typing import TYPE_CHECKING

from effectlog.errors import StoreError
from effectlog.worker.health_door import Health, HealthEndpoint

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.log import EffectLog

logger = logging.getLogger("effectlog")

WARNING_INTERVAL = 60.0
"""Seconds between repeated warnings that the store is still unreachable."""
_SILENT = 10.0
"""Seconds before the first warning about an unresponsive store. A migration can take this long."""
_USUAL = 1.0
"""Seconds within which a store usually opens. After that, a temporary health endpoint is started."""
_PAUSES = (0.25, 5.0)
"""The initial and the maximum delay between connection attempts, in seconds."""


class _StartupHealth(Health):
    """The health status of a worker that has not opened its store yet."""

    def __init__(self, store: str) -> None:
        self.store = store
        self.why = ""

    def not_live(self) -> str:
        """Always report the worker as live, because restarting it would not make the store reachable."""
        return ""

    def not_ready(self) -> str:
        return self.why or "the store has not answered yet"


async def open_once_reachable(log: EffectLog, health: str | None) -> None:
    """Open the log as soon as its store is reachable. Raise StoreError if the failure is permanent.

    While waiting, serve health checks at ``health`` (HOST:PORT). SIGTERM or SIGINT exits immediately, since
    no work has started. Do nothing if the application opened the log during import, as Django projects do.
    """
    if log.run_service.engine.state == "open":
        return
    state = _StartupHealth(log.run_service.engine.store.name)
    with _ended_by_signals():
        opening = asyncio.ensure_future(_open(log, state))
        await asyncio.wait({opening}, timeout=_USUAL)
        if not opening.done():
            with contextlib.nullcontext() if health is None else HealthEndpoint(health, state):
                await _warn_until_open(opening, state)
        await opening


async def _open(log: EffectLog, state: _StartupHealth) -> None:
    pause, longest = _PAUSES
    while True:
        try:
            await log.open()
        except StoreError as error:
            if not error.transient:
                raise
            state.why = f"the store can't be reached: {error}"
        else:
            return
        await asyncio.sleep(pause)
        pause = min(2 * pause, longest)


async def _warn_until_open(opening: asyncio.Future[None], state: _StartupHealth) -> None:
    """Log why the store is not open yet, periodically and whenever the reason changes."""
    began, told = time.monotonic(), ""
    tell_at = began + _SILENT
    while not opening.done():
        if state.why != told or time.monotonic() >= tell_at:
            told, tell_at = state.why, time.monotonic() + WARNING_INTERVAL
            logger.warning(
                "effectlog: the worker waits for its store, and tries again: %s", state.not_ready()
            )
        await asyncio.wait({opening}, timeout=_USUAL)
    if told and opening.exception() is None:
        logger.warning("effectlog: the store can be reached after %.0f s", time.monotonic() - began)


@contextlib.contextmanager
def _ended_by_signals() -> Iterator[None]:
    """Exit on SIGTERM or SIGINT. A container's PID 1 ignores these signals unless it installs a handler."""
    earlier = {
        number: signal.signal(number, lambda *_: os._exit(0)) for number in (signal.SIGTERM, signal.SIGINT)
    }
    try:
        yield
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)
