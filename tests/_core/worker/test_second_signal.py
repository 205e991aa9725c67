"""A second SIGTERM comes while the log closes: ended by the signal, a worker that lost nothing looks like
one that crashed."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.polling import eventually, eventually_sync

from effectlog import EffectLog

CLOSING = """
import asyncio, os, signal, sys, time
from effectlog import EffectLog
from effectlog.store.sqlite.store import SqliteStore

class Closing(SqliteStore):
    async def close(self):
        if {ready!r} in told:
            print("closing", flush=True)
            while not os.path.exists(sys.argv[1] + ".may close"):
                await asyncio.sleep(0.01)
        await super().close()

told = []
async def main():
    async with EffectLog(Closing(sys.argv[1])) as log:
        await log.worker().serve(ready=lambda: told.append({ready!r}) or print({ready!r}, flush=True))
    print("closed", flush=True)

asyncio.run(main())
"""


@contextlib.contextmanager
def _serving(db: Path) -> Iterator[subprocess.Popen[str]]:
    """A worker of a program of somebody's own, whose store waits for a file to close, once it serves."""
    program = CLOSING.format(ready="ready")
    with subprocess.Popen([sys.executable, "-c", program, db], stdout=subprocess.PIPE, text=True) as process:
        try:
            _expect(process, "ready")
            yield process
        finally:
            process.kill()


def _expect(process: subprocess.Popen[str], line: str) -> None:
    assert process.stdout is not None
    assert process.stdout.readline().strip() == line


@pytest.mark.paced
@pytest.mark.parametrize("more", [1, 2], ids=["a second one", "a third one"])
def test_a_sigterm_while_the_log_closes_ends_nothing_in_between(tmp_path: Path, more: int) -> None:
    with _serving(tmp_path / "runs.db") as process:
        process.send_signal(signal.SIGTERM)
        _expect(process, "closing")
        for _ in range(more):
            process.send_signal(signal.SIGTERM)
            time.sleep(0.05)  # Two of a kind may arrive as one.
        (tmp_path / "runs.db.may close").touch()
        _expect(process, "closed")
        assert process.wait(20) == 0


def test_a_log_that_does_not_close_keeps_no_process_that_was_told_twice(tmp_path: Path) -> None:
    with _serving(tmp_path / "runs.db") as process:
        process.send_signal(signal.SIGTERM)
        _expect(process, "closing")
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 128 + signal.SIGTERM


SIGNAL_AT_THE_CLOSE = """
import signal
from effectlog import EffectLog

async def close(log, close=EffectLog.close):
    await close(log)
    signal.raise_signal(signal.SIGTERM)

EffectLog.close = close
"""


@pytest.mark.parametrize("patch", ["", SIGNAL_AT_THE_CLOSE], ids=["at any time", "as the log has closed"])
def test_a_worker_of_the_command_line_is_told_again_and_again(patch: str, tmp_path: Path) -> None:
    app = f"from effectlog import durable_task\n\n@durable_task\ndef t(): ...\n{patch}"
    (tmp_path / "app.py").write_text(app)
    command = [sys.executable, "-m", "effectlog", "worker", "app", "--store", "runs.db"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert " serves " in process.stderr.readline()
        while process.poll() is None:
            process.send_signal(signal.SIGTERM)
            time.sleep(0.005)
    assert process.returncode == 0


KEEPS = """
import asyncio, time
from effectlog import durable_task

@durable_task
async def keeps():
    print("at work", flush=True)
    await asyncio.to_thread(time.sleep, 60)
"""


def test_a_thread_that_a_task_has_left_keeps_no_worker_that_was_told_twice(tmp_path: Path) -> None:
    """Python waits for such a thread, after everything was closed."""
    (tmp_path / "app.py").write_text(KEEPS)
    effectlog = [sys.executable, "-m", "effectlog"]
    subprocess.run([*effectlog, "enqueue", "app:keeps", "[]", "--store", "runs.db"], cwd=tmp_path, check=True)
    command = [*effectlog, "worker", "app", "--store", "runs.db", "--drain", "0"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        _expect(process, "at work")
        process.send_signal(signal.SIGTERM)
        eventually_sync(lambda: not (tmp_path / "runs.db-wal").exists())
        time.sleep(0.1)  # Closed, and back in the command.
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) in (0, 128 + signal.SIGTERM)


async def test_a_closed_log_has_let_the_signals_go(tmp_path: Path) -> None:
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    async with EffectLog(tmp_path / "runs.db") as log:
        for _ in range(2):
            await log.worker().serve(ready=lambda: os.kill(os.getpid(), signal.SIGTERM))
            assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL, (
                "it would end the process that closes"
            )
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    await eventually(
        lambda: not any(thread.name == "effectlog-signals" for thread in threading.enumerate()), timeout=10
    )
