"""The demo, which kills a real worker in five scenarios and counts the resulting charges.

A destination and the workers run as separate processes. The demo uses only the public API and the command
line, and the core does not depend on it. The demo never leaves a process or file behind.
"""

import json
import sys
import time


def report(event: str, **facts: object) -> None:
    """Print a child process's event as a JSON line, with the monotonic time that all processes share."""
    line = json.dumps({"event": event, "at": time.monotonic(), **facts})
    # Use a single write, so that lines from different threads don't interleave.
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
