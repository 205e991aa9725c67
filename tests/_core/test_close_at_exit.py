"""Danger: ``atexit.register(log.sync.close)`` prints a traceback, warns or hangs."""

from __future__ import annotations

import subprocess
import sys

import pytest

REGISTER, OPEN = "atexit.register(log.sync.close)", "log.sync.open()"
NO_THREADS = "atexit.register(setattr, threading.Thread, 'start', refuse)"


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [
        [OPEN, REGISTER],
        [REGISTER, OPEN],
        [REGISTER, "with log: pass"],
        [REGISTER, "with log: pass", NO_THREADS],
        [OPEN, REGISTER, NO_THREADS],
    ],
    ids=str,
)
def test_the_log_closes_in_silence(tmp_path, steps):
    head = [
        "import atexit, threading, effectlog",
        "def refuse(_): raise RuntimeError('no new thread')",
        "log = effectlog.EffectLog('orders.db')",
    ]
    command = [sys.executable, "-W", "error", "-c", "\n".join([*head, *steps])]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert not (tmp_path / "orders.db-wal").exists()
