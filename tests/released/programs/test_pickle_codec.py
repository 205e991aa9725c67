"""Danger: a user's own codec has pickled our classes under modules that are gone, so a run can't go on."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import FIRST, LATEST, THIRD, environment_of

PROGRAM = """
import os, pickle, signal, sys
import effectlog
from effectlog import EffectLog, Retry, durable_task, effect, operation_id

class Pickles:
    def encode(self, value):
        return pickle.dumps(value)

    def decode(self, data, *_, **__):
        return pickle.loads(data)

@effect(key="read")
def read():
    print("read")
    error = effectlog.ErrorInfo("effectlog.RunFailed", "no")
    policy = sys.modules[next(m for m in ("effectlog._base.model", "effectlog.model") if m in sys.modules)].Policy
    ours = [Retry(7), effectlog.Destination("bank"), effectlog.NotApplied(), policy.HOLD]
    return error, [*ours, effectlog.RunState.HELD, effectlog.current_attempt()]

@effect(key="pay", in_doubt="resend")
def pay(error):
    print(operation_id(), flush=True)
    if "dies" in sys.argv:
        os.kill(os.getpid(), signal.SIGKILL)

@durable_task(name="buy")
def buy():
    error, ours = read()
    pay(error.type)
    return [type(one).__name__ for one in (error.type, *ours)]

with EffectLog("runs.db", codec=Pickles()) as log:
    print(*log.sync.run(buy.with_options(idempotency_key="once")))
"""


@pytest.mark.slow
@pytest.mark.parametrize("build", [FIRST, THIRD, LATEST])
def test_a_run_with_pickled_values_goes_on_with_the_same_operation_id(build: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM, encoding="utf-8")

    def run(environment: dict[str, str], *words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "shop.py", *words]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    begun = run(environment_of(build), "dies")
    assert begun.returncode == -signal.SIGKILL, begun.stderr
    ended = run(dict(os.environ))
    names = "str Retry Destination NotApplied Policy RunState CurrentAttempt"
    assert ended.stdout.splitlines() == [begun.stdout.split()[1], names], ended.stderr
