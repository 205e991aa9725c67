"""The suspended calls of an attempt, which wait for a person, a look-up, a destination or other runs.

Calls write here on their callers' threads. Each writes only its own key's entries, and in the other fields
the last write wins. There is no lock, so readers iterate over copies.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from effectlog._base.model import ErrorInfo
from effectlog._core.attempt.body import running_task

AGAIN_AFTER = 1.0
"""Minimum seconds before a run resumes after its body abandoned an effect in doubt."""
_POLL = 0.5
"""Seconds between polls of the store. All waiting calls of an attempt share one poll."""


class Awaited(NamedTuple):
    """The runs that one call waits for."""

    unfinished: tuple[str, ...]
    ended: tuple[str, ...] = ()
    look_in: float = math.inf
    """Seconds until the waiting run must resume even if none of them ends."""


class _SuspendedCall(NamedTuple):
    caller: asyncio.Task[Any] | None
    """The asyncio task that makes the call, or None for a thread."""
    until: float
    """When to resume the run if the call is abandoned (monotonic), or infinite if no time is known."""
    idle: bool
    """True while the call is idle, False while it is querying the store or the destination."""
    binds: bool
    """Whether the caller must not run a fallback, because the effect may have happened or be approved."""
    awaited: Awaited | None
    """The runs that it waits for. Without them or a time, the call needs a person."""


class SuspendedCalls:
    """The calls that wait for a person, a look-up or other runs. A caller that leaves may run a fallback."""

    def __init__(self) -> None:
        self._calls: dict[str, _SuspendedCall] = {}
        self.doubts: dict[str, str] = {}
        """Maps each effect that needs a decision to the reason. Entries remain if the call ends undecided."""
        self.questions: set[str] = set()
        """The effects that need an approval. Entries remain if the call ends unanswered."""
        self.look_up_in = 0.0
        """Seconds until a held run resumes to look up another effect, or 0 if no look-up is pending."""
        self.errors: dict[str, ErrorInfo | None] = {}
        """The last error of each call in doubt, by effect key. A look-up's answer replaces it with None."""
        self.paused: dict[str, tuple[asyncio.Task[Any] | None, str]] = {}
        """The caller and destination of each paused call, by effect key. They are idle, and bind no one."""
        self.paused_seconds = self._counted_until = 0.0
        """How long the attempt has had no work but paused calls."""
        self.at_work: Callable[[], asyncio.Task[Any] | None] = lambda: None
        """A weak reference to the asyncio task last found running alongside the waiting calls."""
        self._looked_at = 0.0

    def open(
        self,
        key: str,
        until: float = math.inf,
        *,
        idle: bool = False,
        binds: bool = True,
        awaited: Awaited | None = None,
    ) -> None:
        """Register or update a waiting call."""
        self._calls[key] = _SuspendedCall(running_task(), until, idle, binds, awaited)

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
        if self._calls or self.doubts or self.questions:
            self.leave(key)
            self.doubts.pop(key, None)
            self.questions.discard(key)
            self.errors.pop(key, None)

    def others_bind(self, key: str | None) -> bool:
        """Whether any call other than ``key`` forbids its caller to run a fallback."""
        if not self._calls:
            return False
        return any(other != key and call.binds for other, call in list(self._calls.items()))

    def first(self) -> tuple[str, float]:
        """Return the effect key and resume time of the call that is due first."""
        calls = [(key, call.until) for key, call in list(self._calls.items())]
        return min(calls, key=lambda found: found[1])

    @property
    def error(self) -> ErrorInfo | None:
        """The error that operators see while the run is parked, whatever it waits for."""
        return next(filter(None, list(self.errors.values())), None)

    @property
    def needs_person(self) -> bool:
        """Whether any of the calls needs a person's answer to continue."""
        return any(call.until == math.inf and call.awaited is None for call in list(self._calls.values()))

    @property
    def undecided(self) -> bool:
        """Whether a doubt or a question is open, even if its call has ended."""
        return bool(self.doubts or self.questions)

    def awaited(self) -> list[Awaited]:
        """Return the runs of each call that waits for other runs."""
        return [call.awaited for call in list(self._calls.values()) if call.awaited is not None]

    def callers(self) -> list[asyncio.Task[Any] | None]:
        """Return the asyncio task of each idle call, or None for a call made from a thread."""
        waiting = {key: call.caller for key, call in list(self._calls.items()) if call.idle}
        return list((waiting | {key: caller for key, (caller, _) in list(self.paused.items())}).values())

    def count_pause(self, since: float) -> None:
        """Add the time from ``since`` until now to ``paused_seconds``, once for all concurrent calls."""
        now = time.monotonic()
        since, self._counted_until = max(since, self._counted_until), now
        self.paused_seconds += now - since

    def is_time_to_look(self) -> bool:
        """Whether the caller should reread the run now, on behalf of all waiting calls."""
        now = time.monotonic()
        if now - self._looked_at < _POLL:
            return False
        self._looked_at = now
        return True
