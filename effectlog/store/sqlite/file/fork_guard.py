"""Delays a fork while any thread of the process is inside a SQLite call.

SQLite tracks a file's locks in process memory. A child forked during a transaction would consider the locks
permanently taken, and could never write to that file. A fork therefore waits until no function called through
``at_work`` is running.
"""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

LONGEST_WAIT = 10.0
"""Maximum seconds to delay a fork, for example while another process keeps the database locked."""


class _Gate:
    """A lock that admits either any number of SQLite calls or one fork."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._at_work = 0
        self._forking = False

    def __enter__(self) -> None:
        with self._changed:
            while self._forking:
                self._changed.wait()
            self._at_work += 1

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._at_work -= 1
            if self._forking:
                self._changed.notify_all()

    def close(self) -> None:
        """Block new SQLite calls and wait for the running calls to finish."""
        with self._changed:
            self._forking = True
            self._changed.wait_for(lambda: not self._at_work, LONGEST_WAIT)

    def open(self) -> None:
        with self._changed:
            self._forking = False
            self._changed.notify_all()


_gate = _Gate()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_gate.close, after_in_parent=_gate.open, after_in_child=_gate.reset)


def at_work(function: Callable[..., T], *args: Any) -> T:
    """Call the function, delaying any fork until it returns."""
    with _gate:
        return function(*args)
