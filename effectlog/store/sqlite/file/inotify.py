"""Wakes a thread when a file is written to, using inotify on Linux.

A wake-up is only a hint. On other systems ``watch_writes`` returns None, and some file systems report no
events. In both cases the caller has to poll. See https://man7.org/linux/man-pages/man7/inotify.7.html.
"""

from __future__ import annotations

import contextlib
import os
import select
import sys

_IN_MODIFY = 0x2
_EVENTS = 4096
"""Read buffer size in bytes. An event takes 16 bytes, and the kernel merges consecutive equal events."""


class FileWrites:
    """An inotify watch for writes to one file."""

    def __init__(self, watch: int) -> None:
        self._watch = watch
        self._stop = os.eventfd(0, os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._watch, select.POLLIN)
        self._poll.register(self._stop, select.POLLIN)

    def wait(self, seconds: float) -> None:
        """Block until the file is written to, ``seconds`` have passed, or ``stop`` is called."""
        self._poll.poll(seconds * 1000)

    def any(self) -> bool:
        """Whether there were writes since the last call."""
        with contextlib.suppress(BlockingIOError):
            return bool(os.read(self._watch, _EVENTS))
        return False

    def stop(self) -> None:
        """Make current and future ``wait`` calls return immediately. Thread-safe."""
        os.eventfd_write(self._stop, 1)

    def close(self) -> None:
        """Close the descriptors. No thread may still be inside ``wait``."""
        os.close(self._watch)
        os.close(self._stop)


def watch_writes(path: str) -> FileWrites | None:
    """Start watching the file for writes. Return None if inotify is unavailable."""
    if sys.platform != "linux" or not hasattr(select, "poll"):  # eventlet removes select.poll.
        return None
    import ctypes  # noqa: PLC0415 - takes milliseconds to import, and only watchers need it

    libc = ctypes.CDLL(None)
    watch = libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
    if watch < 0:
        return None
    if libc.inotify_add_watch(watch, os.fsencode(path), _IN_MODIFY) < 0:
        os.close(watch)
        return None
    return FileWrites(watch)
