"""What holds for every test: it gets one try, and waits for no disk.

A test that measures a time runs alone, after all others. Where the machine has a file system in memory with
room, stores lie there.
"""

from __future__ import annotations

import faulthandler
import gc
import logging
import os
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch
from urllib.error import HTTPError

import pytest
from support import lanes, own_tasks, platforms, shared_folders
from support.postgres_server import postgres_database, postgres_schema, postgres_tables, postgres_url

from effectlog._core.effects import key_warnings

# One server for the whole run of a process.
__all__ = ["postgres_database", "postgres_schema", "postgres_tables", "postgres_url"]

EXIT_PATIENCE = float(os.environ.get("EXIT_PATIENCE", "60"))
"""Seconds that the run gets to end after its last test."""
MEMORY = Path("/dev/shm")
ROOM_IN_MEMORY = 4 * 2**30
"""Bytes that have to be free there: a run takes less than one of these gigabytes."""


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for plugin in (lanes, own_tasks):
        pluginmanager.register(plugin)


def pytest_configure() -> None:
    """A run that a shell started in the background ignores SIGINT, and so would all that its tests start.

    And one that keeps no bytecode compiles everything anew in each of the hundreds of processes that its
    tests start.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    platforms.bypass_launcher()
    sys.dont_write_bytecode = False
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if "TMPDIR" not in os.environ and has_room_in_memory():
        os.environ["TMPDIR"] = str(MEMORY)
        tempfile.tempdir = None  # It is looked up once.
    shared_folders.root()  # Before the workers start, so that they inherit it.


def has_room_in_memory() -> bool:
    """Whether temporary files may lie in memory; a container's own /dev/shm is often too small."""
    try:
        found = os.statvfs(MEMORY)
    except AttributeError, OSError:  # Windows and macOS.
        return False
    executes = not found.f_flag & os.ST_NOEXEC  # The programs of a server may be copied there.
    return executes and os.access(MEMORY, os.W_OK) and found.f_bavail * found.f_frsize >= ROOM_IN_MEMORY


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    """A thread that waits for what a failed test never did must not keep the run from ending: it is shown,
    and left."""
    if not hasattr(config, "workerinput"):  # A worker of xdist waits for the others, and xdist ends it.
        faulthandler.dump_traceback_later(EXIT_PATIENCE, exit=True)


@pytest.fixture(autouse=True)
def _captured_lines_hold_no_frames(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """A test keeps the lines that it captured: with their exceptions, whatever a failed task's frames refer
    to.

    So a task that a test declares would be in use for as long, and the next one of its name refused.
    """

    def without_frames(record: logging.LogRecord) -> bool:
        if record.exc_info:
            record.exc_text = record.exc_text or logging.Formatter().formatException(record.exc_info)
            record.exc_info = None
        return True

    caplog.handler.addFilter(without_frames)
    yield
    caplog.handler.removeFilter(without_frames)


@pytest.fixture(autouse=True)
def _no_key_is_judged_afresh() -> None:
    """Otherwise that warning would depend on the order of the tests that share an effect."""
    key_warnings._ever_keyed.clear()


@pytest.fixture(autouse=True)
def _http_errors_are_closed() -> Iterator[None]:
    """Slack's and SendGrid's SDKs leave urllib's errors open, and Python would warn of it in a later test."""
    initialise = HTTPError.__init__

    def noted(error: HTTPError, *args, **kwargs) -> None:
        initialise(error, *args, **kwargs)
        left_open.callback(error.close)

    with ExitStack() as left_open, patch.object(HTTPError, "__init__", noted):
        yield


def timed(item: pytest.Item) -> bool:
    return item.get_closest_marker("timed") is not None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=timed)  # Each time that one wants to be alone, everybody waits for the slowest.


def pytest_collection_finish() -> None:
    """What was imported and collected stays to the end: no garbage collection looks through all of it
    again."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """A full garbage collection waits until the test has ended, unless the test takes minutes.

    It looks through all that earlier tests imported, and stops every thread meanwhile, the heartbeat too.
    On a busy machine that takes longer than a short lease lasts.
    """
    usual = gc.get_threshold()
    if item.get_closest_marker("long") is None:
        gc.set_threshold(*usual[:2], 2**30)
    try:
        return (yield)
    finally:
        gc.set_threshold(*usual)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Of the processes of this run, one compiles a file of tests, and the others read what it compiled."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with shared_folders.flock(collector.path, mode="r"):
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # Outside of the test's time limit.
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Readers and writers over the processes of this run: a timed test writes, the others read."""
    if not hasattr(item.config, "workerinput"):
        return (yield)
    room = Path(item.config.option.basetemp).parent / "room"  # Shared by the processes of this run.
    with shared_folders.flock(room, shared=not timed(item)):
        return (yield)
