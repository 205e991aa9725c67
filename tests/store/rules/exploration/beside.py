"""What else of an attempt gets on while a call of it rests: other effects, one after the other."""

from __future__ import annotations

from typing import Any

from effectlog._core.attempt.attempt import Attempt

LOOK = 0.5
"""Seconds that pass for a call at rest from one look to the next."""
_OTHER = "another"


class Beside:
    """The call that is explored is made in a thread of its own, beside the body and other calls."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        attempt.body.runner = 0  # Another thread.
        attempt.body.bound_calls = 1
        attempt.calls.enter(_OTHER, None)
        self.at_work = True

    def get_on(self) -> None:
        """One of the others is over, and the next has begun."""
        if self.at_work:
            self._attempt.calls.leave(_OTHER)
            self._attempt.calls.enter(_OTHER, None)

    def look(self) -> None:
        """Let the time until the next look pass, for what rests alone: else no state would come back."""
        self._attempt.calls.moved_at -= LOOK
        self._attempt.suspended._looked_at -= LOOK

    def end(self) -> None:
        """Nothing else gets on from now on."""
        self.at_work = False
        self._attempt.calls.leave(_OTHER)

    def state(self, now: float) -> Any:
        """What tells two owners apart."""
        calls = self._attempt.suspended._calls.items()
        open_calls = tuple((key, max(0.0, call.until - now), call.idle) for key, call in calls)
        moved = 0.0 if self.at_work else now - self._attempt.calls.moved_at
        return self.at_work, tuple(self._attempt.suspended.questions), open_calls, min(moved, LOOK)
