"""Kills, pauses and signals for the tests' processes on every platform, and marks for what one lacks."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from multiprocessing.connection import Client, Listener

from support import with_support

WINDOWS = sys.platform == "win32"
KILLED = 9 if WINDOWS else -9
"""The exit code of a process after ``kill``."""
QUOTE = '"' if WINDOWS else "'"
"""What a suggested command puts around a word with a space or a backslash."""

NO_FORK = "Windows has no fork"
NO_MODES = "Windows has no Unix users, modes or FIFOs"
NO_MOVE = "Windows can't delete or move an open file"
NO_PTY = "Windows has no pseudo-terminal for a test to read"
NO_BASH = "Windows has no bash to paste into"


def not_on_windows(reason: str):
    import pytest  # The tests' processes start faster without it.

    return pytest.mark.skipif(WINDOWS, reason=reason)


def kill(pid: int) -> None:
    """SIGKILL, or TerminateProcess on Windows. The process may have ended already."""
    with contextlib.suppress(OSError if WINDOWS else ProcessLookupError):
        os.kill(pid, 9)


def die(*_: object) -> None:
    os.kill(os.getpid(), 9)


def suspend(pid: int) -> None:
    import psutil

    psutil.Process(pid).suspend()


def resume(pid: int) -> None:
    import psutil

    psutil.Process(pid).resume()


def send(pid: int, number: int) -> None:
    """Send a signal that can be handled. On Windows only a console can, so the process raises it itself."""
    if not WINDOWS:
        os.kill(pid, number)
    elif pid == os.getpid():
        signal.raise_signal(number)
    else:
        with Client(_pipe_of(pid)) as pipe:
            pipe.send(number)


class Process(subprocess.Popen):
    """A Python whose ``send_signal`` and ``terminate`` can be handled on Windows too."""

    def __init__(self, command: list[str], *, env: dict[str, str] | None = None, **options: object) -> None:
        if WINDOWS:
            env = with_support(env, "windows_signals")
        super().__init__(command, env=env, **options)

    def send_signal(self, number: int) -> None:
        if WINDOWS:
            send(self.pid, number)
        else:
            super().send_signal(number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


def accept_signals() -> None:
    """Let ``send`` reach this process."""

    def relay(listener: Listener) -> None:
        while True:
            with listener.accept() as pipe:
                signal.raise_signal(pipe.recv())

    if WINDOWS:
        threading.Thread(target=relay, args=(Listener(_pipe_of(os.getpid())),), daemon=True).start()


def _pipe_of(pid: int) -> str:
    return rf"\\.\pipe\effectlog-test-signals-{pid}"


def append(path: str | os.PathLike[str], data: bytes) -> None:
    """Append in one step, so that lines of several processes never mix. Windows' O_APPEND takes two."""
    if WINDOWS:
        import _winapi
        import msvcrt

        append_only, shared, made_if_missing = 4, 7, 4
        handle = _winapi.CreateFile(os.fspath(path), append_only, shared, 0, made_if_missing, 0, 0)
        descriptor = msvcrt.open_osfhandle(handle, 0)
    else:
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(descriptor, data)
    finally:
        os.close(descriptor)


def bypass_launcher() -> None:
    """Make ``sys.executable`` the interpreter itself, as ``multiprocessing`` does for its children.

    In a virtual environment on Windows it is a launcher, so a test would pause or wait for the wrong process.
    """
    if WINDOWS and sys.executable != sys._base_executable:
        os.environ["__PYVENV_LAUNCHER__"] = sys.executable
        sys.executable = sys._base_executable
