"""Reports events from the demo's child processes as JSON lines on standard output."""

from __future__ import annotations

import json
import sys
import time


def tell(event: str, **facts: object) -> None:
    """Report an event, timestamped with the monotonic clock that all processes on the machine share."""
    line = json.dumps({"event": event, "at": time.monotonic(), **facts})
    # Use a single write, so that lines from different threads don't interleave.
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
