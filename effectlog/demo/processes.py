"""Starts the demo's child processes, collects their events, and always kills them at the end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from effectlog.errors import EffectLogError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

PATIENCE = 15.0
"""Timeout for each step of the demo, in seconds."""


@dataclass(frozen=True, slots=True)
class Event:
    """An event reported by a child process. ``at`` uses the monotonic clock that all processes share."""

    name: str
    at: float
    child: Child
    facts: dict[str, Any]


@dataclass(slots=True, eq=False)
class Child:
    process: asyncio.subprocess.Process
    killed_at: float | None = None
    last_words: str = ""

    def kill(self) -> None:
        """Send SIGKILL, so that the process has no chance to record anything."""
        self.process.kill()
        self.killed_at = time.monotonic()


@dataclass(slots=True, eq=False)
class Processes:
    """Starts child processes and collects the events that they report."""

    events: list[Event] = field(default_factory=list)
    _news: asyncio.Condition = field(default_factory=asyncio.Condition)

    async def told(self, what: str, wanted: Callable[[Event], bool]) -> Event:
        """Wait for a matching event, or raise EffectLogError on timeout."""
        try:
            async with asyncio.timeout(PATIENCE), self._news:
                while True:
                    if found := next(filter(wanted, self.events), None):
                        return found
                    await self._news.wait()
        except TimeoutError:
            raise EffectLogError(f"the demo timed out after {PATIENCE:.0f} s waiting until {what}") from None

    @contextlib.asynccontextmanager
    async def child(self, *arguments: str) -> AsyncIterator[Child]:
        """Run ``python -m …`` for the duration of the ``async with`` block."""
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            *arguments,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            # Only the demo receives Ctrl-C, and it then kills its child processes.
            start_new_session=True,
        )
        child = Child(process)
        listeners = [
            asyncio.create_task(self._read_stdout(child)),
            asyncio.create_task(self._read_stderr(child)),
        ]
        try:
            yield child
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await asyncio.shield(process.wait())
            for listener in listeners:
                listener.cancel()

    async def _read_stdout(self, child: Child) -> None:
        assert child.process.stdout is not None  # noqa: S101 - it was started with a pipe
        async for line in child.process.stdout:
            facts = json.loads(line)
            await self._add(Event(facts.pop("event"), facts.pop("at"), child, facts))

    async def _read_stderr(self, child: Child) -> None:
        """Watch standard error for the worker's ready message, and keep the last line for troubleshooting."""
        assert child.process.stderr is not None  # noqa: S101 - as above
        async for line in child.process.stderr:
            child.last_words = line.decode(errors="replace").strip()
            if " serves " in child.last_words:
                await self._add(Event("serving", time.monotonic(), child, {}))

    async def _add(self, event: Event) -> None:
        async with self._news:
            self.events.append(event)
            self._news.notify_all()
