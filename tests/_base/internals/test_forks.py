"""Danger: one thing can't be released in a forked child, which then keeps its parent's other locks too."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import os, sys
from effectlog._base.internals.forks import abandoned_in_child, on_fork

class Lock:
    def abandon(self):
        print("abandoned", flush=True)
        raise OSError("bad descriptor")

locks = [Lock(), Lock(), Lock()]
abandoned_in_child(Lock.abandon).update(locks)
del locks[0]
on_fork(after_in_child=lambda: print("the next handler", flush=True))
sys.unraisablehook = lambda found: print(*found.exc_value.exceptions, sep=", ", flush=True)
if os.fork():
    os.wait()
"""


def test_a_handler_that_raises_stops_no_other_and_is_reported() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == [
        "abandoned",
        "abandoned",
        "bad descriptor, bad descriptor",
        "the next handler",
    ]
