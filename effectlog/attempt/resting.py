"""Tracks calls that wait in the worker for a person or a look-up while other work continues."""

from __future__ import annotations

import asyncio
import math
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from effectlog.attempt.in_flight import running_loop

if TYPE_CHECKING:
    from collections.abc import Callable

LOOK = 0.5
"""Seconds between polls of the store. All waiting calls of an attempt share one poll."""


class _Open(NamedTuple):
    caller: asyncio.Task[Any] | None
    """The asyncio task that makes the call, or None for a thread."""
    until: float
    """When to resume the run if the call is abandoned (monotonic). Infinite if the call needs a person."""
    rests: bool
    """True while the call is idle, False while it is querying the store or the destination."""
    binds: bool
    """Whether the caller must not run a fallback, because the effect may have happened or be approved."""


class Resting:
    """The calls that await approval or are in doubt. A caller that abandons one could run a fallback."""

    def __init__(self) -> None:
        self._calls: dict[str, _Open] = {}
        self.doubts: dict[str, str] = {}
        """Maps each effect that needs a decision to the reason. Entries remain if the call ends undecided."""
        self.questions: set[str] = set()
        """The effects that need an approval. Entries remain if the call ends unanswered."""
        self.at_work: Callable[[], asyncio.Task[Any] | None] = lambda: None
        """A weak reference to the asyncio task last found running alongside the waiting calls."""
        self._looked_at = 0.0

    def open(self, key: str, until: float = math.inf, *, rests: bool = False, binds: bool = True) -> None:
        """Register or update a call that awaits approval or is in doubt."""
        loop = running_loop()
        caller = None if loop is None else asyncio.current_task(loop)
        self._calls[key] = _Open(caller, until, rests, binds)

    def until(self, key: str) -> float:
        """Return the monotonic time at which the run should resume for this call."""
        return self._calls[key].until

    def binds(self, key: str) -> bool:
        """Whether the caller of this effect must not run a fallback."""
        return key in self._calls and self._calls[key].binds

    def leave(self, key: str) -> None:
        """Remove a call that ends unanswered because the attempt is ending."""
        self._calls.pop(key, None)

    def close(self, key: str) -> None:
        """Remove a call whose question or doubt is settled, so that it can be sent or fail."""
        self.leave(key)
        self.doubts.pop(key, None)
        self.questions.discard(key)

    def others_bind(self, key: str | None) -> bool:
        """Whether any call other than ``key`` forbids its caller to run a fallback."""
        return any(other != key and call.binds for other, call in list(self._calls.items()))

    def first(self) -> tuple[str, float]:
        """Return the effect key and resume time of the call that is due first."""
        calls = [(key, call.until) for key, call in list(self._calls.items())]
        return min(calls, key=lambda found: found[1])

    @property
    def needs_person(self) -> bool:
        """Whether any of the calls needs a person's answer to continue."""
        return any(call.until == math.inf for call in list(self._calls.values()))

    def callers(self) -> list[asyncio.Task[Any] | None]:
        """Return the asyncio task of each idle call, or None for a call made from a thread."""
        return [call.caller for call in list(self._calls.values()) if call.rests]

    def is_time_to_look(self) -> bool:
        """Whether the caller should reread the run now, on behalf of all waiting calls."""
        now = time.monotonic()
        if now - self._looked_at < LOOK:
            return False
        self._looked_at = now
        return True
