"""Danger: Ctrl-C ends a script during a charge, whose result is lost, and the next start charges again."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.queue_shop import until

from effectlog import EffectLog
from effectlog._core.execution.execute_attempt import STOP_GRACE
from effectlog._core.runs.callers_thread import SIGNAL_CHECK

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).parents[2] / "apps" / "interrupted_script.py"
AT_ONCE = 15.0
"""Seconds for an exit on a busy machine. A wait for the request would take the lease's 30."""


@contextlib.contextmanager
def charging(folder: Path, store: str, case: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, SCRIPT, store, *case.split()], cwd=folder) as script:
        try:
            until((folder / "sent").exists)
            yield script
        finally:
            script.kill()


def interrupt(script: subprocess.Popen[bytes], *, survives: float) -> None:
    script.send_signal(signal.SIGINT)
    with pytest.raises(subprocess.TimeoutExpired):
        script.wait(survives)


def check_recorded(folder: Path, store: str, case: str) -> None:
    with charging(folder, store, case) as script:
        interrupt(script, survives=2 * STOP_GRACE)
        (folder / "answer").touch()
        assert script.wait(AT_ONCE) == -signal.SIGINT
    with EffectLog(store, check_store=False) as log:
        runs = log.sync.list_runs()
    assert [(one.key, one.result) for run in runs for one in run.effects] == [("charge", "ch_1")]
    assert {one.outcome for run in runs for one in run.attempts} == {"released"}


@pytest.mark.parametrize(
    "case",
    [
        "environment sync plain blocking",
        "environment awaits once main",
        "environment nested plain gather",
        "unclosed beside once background",
        "unclosed sync run background",
        pytest.param("django nested run daemon", marks=pytest.mark.framework),
    ],
)
def test_the_request_is_recorded_and_no_other_begins(
    tmp_path: Path, case: str, capfd: pytest.CaptureFixture[str]
) -> None:
    check_recorded(tmp_path, str(tmp_path / "runs.db"), case)
    assert "unhandled exception" not in capfd.readouterr().err


def test_a_blocking_caller_waits_for_its_request_beyond_the_grace_for_clean_up(tmp_path: Path) -> None:
    no_grace = "import effectlog._core.sync as sync; assert sync._CANCEL_GRACE; sync._CANCEL_GRACE = 0"
    code = f"{no_grace}; import runpy; runpy.run_path({str(SCRIPT)!r}, run_name='__main__')"
    command = [sys.executable, "-c", code, "runs.db", "with", "sync", "run", "blocking"]
    with subprocess.Popen(command, cwd=tmp_path) as script:
        try:
            until((tmp_path / "sent").exists)
            interrupt(script, survives=3 * SIGNAL_CHECK)
            (tmp_path / "answer").touch()
            script.wait(AT_ONCE)
        finally:
            script.kill()
    with EffectLog(tmp_path / "runs.db", check_store=False) as log:
        assert [one.result for run in log.sync.list_runs() for one in run.effects] == ["ch_1"]


def test_the_request_is_recorded_on_postgres(tmp_path: Path, postgres_database: str) -> None:
    check_recorded(tmp_path, postgres_database, "environment sync once daemon")


@pytest.mark.parametrize(
    "case",
    [
        "with sync run blocking",
        "environment awaits plain main",
        "environment awaits plain gather",
        "environment sync plain daemon",
    ],
)
def test_a_second_ctrl_c_ends_the_wait(tmp_path: Path, case: str) -> None:
    with charging(tmp_path, "runs.db", case) as script:
        interrupt(script, survives=0.5)
        script.send_signal(signal.SIGINT)
        script.wait(AT_ONCE)


@pytest.mark.parametrize("caller", ["blocking", "background", "daemon"])
def test_a_request_that_hangs_gets_one_lease(tmp_path: Path, caller: str) -> None:
    with charging(tmp_path, "runs.db", f"unclosed sync run {caller} 1") as script:
        script.send_signal(signal.SIGINT)
        script.wait(AT_ONCE)


def test_a_forked_child_does_not_wait_for_its_parents_request(tmp_path: Path) -> None:
    with charging(tmp_path, "runs.db", "environment sync plain forks") as script:
        assert script.wait(AT_ONCE) == 0
