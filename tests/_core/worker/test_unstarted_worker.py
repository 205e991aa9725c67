"""Danger: ``log.worker()`` without ``async with`` or ``serve()`` executes nothing, and nobody says so."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from effectlog import ConfigurationError, EffectLog, StoreClosed, durable_task


@durable_task(name="entered.task")
async def task() -> None: ...


@pytest.fixture
def log(tmp_path: Path) -> EffectLog:
    return EffectLog(tmp_path / "runs.db")


def drop(worker: Callable[[], object]) -> None:
    worker()  # the line that is meant
    gc.collect()


def test_it_is_warned_of_where_it_was_asked_for(log: EffectLog) -> None:
    with pytest.warns(RuntimeWarning, match=r"was never entered.*use 'async with log\.worker") as caught:
        drop(log.worker)
    (warning,) = caught
    assert warning.filename == __file__


def test_a_sync_worker_that_was_never_entered_warns_in_its_callers_file(log: EffectLog) -> None:
    with pytest.warns(RuntimeWarning, match="was never entered") as caught:
        drop(log.sync.worker)
    assert [warning.filename for warning in caught] == [__file__]
    log.sync.close()


async def test_whoever_tried_to_enter_it_has_heard_why_not(log: EffectLog) -> None:
    with pytest.raises(StoreClosed):
        await log.worker().__aenter__()
    gc.collect()
    async with log, log.worker() as worker:
        with pytest.raises(ConfigurationError):
            await worker.__aenter__()
    del worker
    gc.collect()


AT_EXIT = """
import sys
from effectlog import EffectLog
log = EffectLog(sys.argv[1])
{kept}
"""


@pytest.mark.parametrize(
    ("kept", "told"), [("worker = log.worker()", False), ("log.worker()", True), ("", False)]
)
def test_the_end_of_the_interpreter_is_no_false_alarm(tmp_path: Path, kept: str, told: bool) -> None:
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", AT_EXIT.format(kept=kept)]
    ended = subprocess.run([*command, str(tmp_path / "o.db")], capture_output=True, text=True, check=True)
    assert ("was never entered" in ended.stderr) is told
    assert "Traceback" not in ended.stderr


@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
def test_a_forked_childs_copy_is_its_parents(log: EffectLog) -> None:
    script = """
import os, sys, warnings
from effectlog import EffectLog
log = EffectLog(sys.argv[1])
worker = log.worker()
child = os.fork()
if not child:
    del worker
    os._exit(0)
os.waitpid(child, 0)
sys.stderr.write("parent\\n")
"""
    del log
    command = [sys.executable, "-c", script, "o.db"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stderr == "parent\n"
