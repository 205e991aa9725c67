"""Folders that one process of a test run fills, and that all its processes read.

A session fixture runs once in each of pytest's workers. These folders are made once for all of them, and for
the processes that tests start. A test that would change one works on a copy.
"""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

try:
    import fcntl
except ImportError:  # Windows has no flock, so there each process fills its own folders.
    fcntl = None  # type: ignore[assignment]

_ROOT = "EFFECTLOG_TEST_SHARED"


def root() -> Path:
    """Return the folder that holds them. The first process to ask makes it, and removes it when it exits."""
    if _ROOT not in os.environ:
        os.environ[_ROOT] = tempfile.mkdtemp(prefix="effectlog-shared-")
        Path(os.environ[_ROOT]).chmod(0o755)  # Root's PostgreSQL servers run as nobody.
        atexit.register(shutil.rmtree, os.environ[_ROOT], ignore_errors=True)
    return Path(os.environ[_ROOT])


@contextmanager
def flock(path: Path, *, shared: bool = False, mode: str = "a") -> Iterator[None]:
    """Lock a file against the run's other processes. On Windows, do nothing."""
    if fcntl is None:
        yield
        return
    with path.open(mode) as file:
        fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # A process that a test forked may keep the file open.


def made_once(name: str, fill: Callable[[Path], object]) -> Path:
    """Return the folder of this name. The first caller fills it, and the others wait for that.

    If ``fill`` raises or its process dies, the next caller begins with an empty folder.
    """
    place = root() / (name if fcntl else f"{name}-{os.getpid()}")
    place.mkdir(exist_ok=True)
    folder, complete = place / "files", place / "complete"
    with flock(place / "lock"):
        if not complete.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            fill(folder)
            complete.touch()
    return folder
