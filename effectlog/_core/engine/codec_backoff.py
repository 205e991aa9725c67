"""Keeps a worker whose codec lacks a key from taking runs away from the workers that have it.

A claim can't tell which key a run needs. So released runs become due at the start of a round of the wall
clock, when no worker that has released such runs claims. That needs no agreement between the workers.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

_ROUND, _HEAD_START = 5.0, 1.0
_PER_RELEASE = 0.05
"""Seconds without a claim for each release. A faster worker would postpone a whole backlog at once."""


@dataclass
class CodecBackoff:
    """When a log's workers leave one task to others. Times are by the wall clock."""

    last_due: float = 0.0
    until: float = 0.0

    def release(self, now: float, pause: float) -> float:
        """Note a release, and return the run's delay, which is at least ``pause``."""
        due = math.ceil((now + pause) / _ROUND) * _ROUND
        self.last_due, self.until = max(due, self.last_due), max(self.until, now - 1) + _PER_RELEASE
        return due - now

    def applies(self, now: float) -> bool:
        self.until = min(self.until, now + _ROUND)  # The clock may have been set back.
        return now < self.until or (now % _ROUND < _HEAD_START and now < self.last_due + _HEAD_START)
