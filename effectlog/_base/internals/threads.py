"""Keeps effectlog's context variables from threads that would only inherit them.

In free-threaded Python, and with ``-X thread_inherit_context=1``, a new thread starts with a copy of its
starter's context. A pool's thread would then stay in the first attempt that used it, and answer another run's
effect from that attempt's journal. Python has no hook for a thread's start, and can't tell afterwards whether
a context was inherited, so ``Thread.start`` is wrapped. Tested in ``test_inherited_context.py``.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import wraps


def withhold_from_new_threads(withheld: Callable[[str], bool]) -> None:
    """Start threads without the variables whose names are ``withheld``. ``Thread(context=)`` keeps them."""
    if not getattr(sys.flags, "thread_inherit_context", False):
        return
    start = threading.Thread.start

    @wraps(start)
    def start_without(self: threading.Thread) -> None:
        inherited = Context()
        for variable, value in copy_context().items():
            if not withheld(variable.name):
                inherited.run(variable.set, value)
        inherited.run(start, self)

    threading.Thread.start = start_without  # type: ignore[method-assign]
