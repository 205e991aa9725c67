"""Registers what has to happen around a fork.

A child inherits locks, sockets and descriptors, but no threads, and no library releases them for it. Without
these handlers a child hangs, or keeps a dead parent's locks. Tested in ``test_forks.py``,
``test_fork_and_exit.py`` and ``test_posix_locks.py``.

Invariant: a handler that raises stops no other. Python reports its error through ``sys.unraisablehook``.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from weakref import WeakSet


def on_fork(**handlers: Callable[[], object]) -> None:
    """Like ``os.register_at_fork``, which Windows lacks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**handlers)


def abandoned_in_child[T](abandon: Callable[[T], object]) -> WeakSet[T]:
    """Return a new weak set. A forked child calls ``abandon`` with each member."""
    members: WeakSet[T] = WeakSet()

    def abandon_all() -> None:
        errors = []
        for member in list(members):
            try:
                abandon(member)
            except Exception as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("effectlog: a forked child could not release all that it inherited", errors)

    on_fork(after_in_child=abandon_all)
    return members
