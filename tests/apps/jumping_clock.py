"""Ends a lease without waiting for it: for all processes of a test, time jumps once a file is there.

So a lease can be long enough that no busy machine ends it by accident.
"""

import os
import sys
import time
from pathlib import Path

from effectlog.clock import SystemClock

JUMP = 45.0
"""Seconds. The default lease is shorter."""
_LEASE_CLOCK = "perf_counter" if sys.platform == "win32" else "monotonic"
_monotonic = getattr(time, _LEASE_CLOCK)


class JumpingClock(SystemClock):
    def __init__(self, store: str) -> None:
        self._file = f"{store}-jumped"

    def monotonic(self) -> float:
        return _monotonic() + JUMP * os.access(self._file, os.F_OK)

    def jump(self) -> None:
        Path(self._file).touch()

    def rule_this_process(self) -> None:
        """Make the jump look like a suspension to every timer and lease here."""
        time.monotonic = self.monotonic
        setattr(time, _LEASE_CLOCK, self.monotonic)
