"""A clock that tests advance to expire leases and end delays without real waiting."""

from __future__ import annotations

from collections.abc import Callable

from effectlog.clock import Duration, in_seconds


class MovableClock:
    """A fake wall, monotonic and boot clock that is frozen until ``advance`` is called.

    The clock can't be shared between processes, so use it for stores opened in the test's own process.
    ``wall`` starts at 2027-01-15, which makes stored test times easy to distinguish from real times.
    """

    def __init__(self, wall: float = 1_800_000_000.0) -> None:
        self._wall = wall
        self._monotonic = 1_000.0
        self._boot = 1_000.0
        self._boots = 1
        self._listeners: list[Callable[[], None]] = []

    @property
    def identity(self) -> str:
        """The simulated boot's id, which ``reboot`` changes."""
        return f"movable/{self._boots}"

    def wall(self) -> float:
        """Return the wall-clock time as a Unix timestamp."""
        return self._wall

    def monotonic(self) -> float:
        """Return the seconds on a clock that stops while the machine is suspended."""
        return self._monotonic

    def boot(self) -> float:
        """Return the seconds on a clock that keeps running while the machine is suspended."""
        return self._boot

    def on_move(self, listener: Callable[[], None], /) -> None:
        self._listeners.append(listener)

    def _moved(self) -> None:
        for listener in self._listeners:
            listener()

    def advance(self, seconds: Duration) -> None:
        """Advance all three clocks by seconds or a timedelta, and wake sleeping runs that become due."""
        passed = in_seconds(seconds)
        self._wall += passed
        self._monotonic += passed
        self._boot += passed
        self._moved()

    def sleep(self, seconds: Duration) -> None:
        """Simulate a machine suspend: advance the wall and boot clocks, but not the monotonic clock."""
        passed = in_seconds(seconds)
        self._wall += passed
        self._boot += passed
        self._moved()

    def step_wall(self, seconds: Duration) -> None:
        """Set the wall clock forward, or back with a negative duration, as an administrator would."""
        self._wall += in_seconds(seconds)
        self._moved()

    def reboot(self) -> None:
        """Simulate a reboot: reset the monotonic and boot clocks, and change the clock's identity."""
        self._monotonic = self._boot = 1.0
        self._boots += 1
