"""Identifies the processes on this host through ``/proc``, and reports when an owner's process exits."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Callable, Iterable
from functools import cache
from itertools import islice
from pathlib import Path

EXIT_INTERVAL = 0.02
"""Seconds between checks of a process whose exit the kernel can't report."""
_UNLOCKS_IN = 0.003
"""Seconds in which the server usually frees a dead process's lock. An earlier check would be wasted."""
_HEAD_START = 0.04
"""Seconds between two workers' answers to an exit. If all answered at once, they would slow each other."""
_PIDFD_OPEN = 434
_PID = re.compile(r"[1-9][0-9]{0,7}")
HIDDEN = "?"
"""Stands for the start time of a process that exists, but that ``/proc`` doesn't show."""
_OVER = frozenset("ZX")


class Neighbours:
    """Calls its listeners when an owner's process on this host exits. That costs the server nothing."""

    def __init__(self) -> None:
        self.listeners: set[Callable[[], None]] = set()
        self._polling = False
        self.workers: list[str] = []
        """The process ids of the workers on this host, which answer an exit in that order."""
        self._pids: dict[int, int | None] = {}
        """Each process, with a descriptor that becomes readable at its exit if the system gives one."""

    def greeted(self, payload: str) -> bool:
        """Whether the notification is a new owner's. If so, watch its process."""
        if payload.startswith(greeting()):
            self.watch([payload.removeprefix(greeting())])
        return payload.startswith("@")

    def watch(self, pids: Iterable[str]) -> None:
        others = {int(pid) for pid in pids if _PID.fullmatch(pid)} - {os.getpid(), *self._pids}
        for pid in others if self.listeners and this_host() else ():
            self._pids[pid] = descriptor = _pidfd(pid)
            if descriptor is not None:
                asyncio.get_running_loop().add_reader(descriptor, self._exited, pid)
            elif not self._polling:
                self._poll()

    def close(self) -> None:
        self.listeners.clear()
        self._polling = False
        for pid in list(self._pids):
            self._exited(pid)

    def _poll(self) -> None:
        for pid in [pid for pid, descriptor in self._pids.items() if descriptor is None]:
            # The link is much cheaper to read than the status, but only for the same user's processes.
            if not os.access(f"/proc/{pid}/root", os.F_OK) and process_start(pid) is None:
                self._exited(pid)
        self._polling = None in self._pids.values()
        if self._polling:
            asyncio.get_running_loop().call_later(EXIT_INTERVAL, self._poll)

    def _exited(self, pid: int) -> None:
        if (descriptor := self._pids.pop(pid)) is not None:
            asyncio.get_running_loop().remove_reader(descriptor)
            os.close(descriptor)
        for listener in self.listeners.copy():
            self.call_in_turn(listener)

    def call_in_turn(self, listener: Callable[[], None]) -> None:
        before = (pid for pid in self._pids if pid < os.getpid() and str(pid) in self.workers)
        ahead = len(list(islice(filter(_can_answer, before), 2)))
        asyncio.get_running_loop().call_later(_UNLOCKS_IN + ahead * _HEAD_START, listener)


def _can_answer(pid: int) -> bool:
    """Whether the process is neither suspended nor over."""
    fields = _stat(Path(f"/proc/{pid}/stat"))
    return fields is not None and fields[0] not in {*_OVER, "T", "t"}


def _pidfd(pid: int) -> int | None:
    """Call Linux's pidfd_open, which ``os`` lacks in many builds of Python. Old kernels refuse it."""
    try:
        import ctypes  # noqa: PLC0415 - only a worker with neighbours needs it

        descriptor: int = ctypes.CDLL(None).syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, 0)))
    except ImportError, OSError:
        return None
    return descriptor if descriptor >= 0 else None


def greeting() -> str:
    return f"@{this_host()}:"


def this_process() -> tuple[str, int, str]:
    pid = os.getpid()
    return this_host(), pid, process_start(pid) or ""


@cache
def this_host() -> str:
    """Return an id for this boot and pid namespace, within which pids are comparable; empty if unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot}/{Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return ""


def process_start(pid: int) -> str | None:
    """Return the process's start time in ticks since boot, or None if it has exited or is a zombie."""
    fields = _stat(Path(f"/proc/{pid}/stat"))
    if fields is None:
        return HIDDEN if _exists(pid) else None
    if fields[0] in _OVER and not _has_live_thread(pid):
        return None
    return fields[19]


def _exists(pid: int) -> bool:
    """Whether the process exists, even if ``/proc`` hides other users' processes."""
    if sys.platform == "win32":
        return True  # On Windows, signal 0 would send Ctrl-C.
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        return True
    return True


def _has_live_thread(pid: int) -> bool:
    """Whether any thread still runs. A process looks like a zombie as soon as its main thread exits."""
    try:
        stats = [_stat(thread / "stat") for thread in Path(f"/proc/{pid}/task").iterdir()]
    except FileNotFoundError, ProcessLookupError, PermissionError:  # Its parent may have just reaped it.
        return False
    return any(fields is not None and fields[0] not in _OVER for fields in stats)


def _stat(file: Path) -> list[str] | None:
    """Return the stat fields after the command name, which may contain any character (see proc(5))."""
    try:
        text = file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    return text.rpartition(")")[2].split()
