"""Ends a child process when the demo exits for any reason.

On import, a thread starts reading standard input, a pipe from the demo. The process exits at end of file.
"""

from __future__ import annotations

import os
import sys
import threading


def _wait_for_the_end() -> None:
    # Read the raw descriptor: a thread blocked in the buffered reader would disrupt interpreter shutdown.
    while os.read(descriptor, 1):
        pass
    os._exit(1)


descriptor = sys.stdin.fileno()
threading.Thread(target=_wait_for_the_end, name="leash", daemon=True).start()
