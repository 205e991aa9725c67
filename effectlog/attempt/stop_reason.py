"""Lists the reasons why an attempt stops accepting new work."""

from __future__ import annotations

from enum import StrEnum


class StopReason(StrEnum):
    """The reason why an attempt no longer accepts new work."""

    OVER = "its body is over"
    LOST = "its lease is lost"
    CANCELLED = "the run is being cancelled"
    RELEASING = "the worker gives it back once its requests have returned"
    RELEASED = "the worker gives it back"
    TIMED_OUT = "its timeout has passed"
    WAITING = "it waits"
    HELD = "an effect waits for a decision"
    UNABLE = "this process can't go on with it"

    def overrides(self, earlier: StopReason) -> bool:
        """Whether this reason replaces an earlier reason.

        The first reason normally wins, but a lost lease overrides all others. ``RELEASING`` can also be
        replaced, because the attempt may stop for another reason while it waits for its requests.
        """
        if earlier is StopReason.RELEASING:
            return self not in (StopReason.RELEASING, StopReason.OVER)
        return self is StopReason.LOST and earlier is not StopReason.LOST

    @property
    def interrupts(self) -> bool:
        """Whether this reason interrupts the body and its requests."""
        return self in (StopReason.CANCELLED, StopReason.RELEASED, StopReason.TIMED_OUT)
