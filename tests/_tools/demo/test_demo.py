"""Danger: the first thing that anybody runs miscounts what was sent, hangs, or leaves processes behind."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from support.platforms import WINDOWS, Process

from effectlog._tools.demo.runner import PARTS, SIGKILL, TAKEOVER, Counts, Moment, Outcome, verdict


def start(folder: Path) -> subprocess.Popen[str]:
    return Process(
        [sys.executable, "-m", "effectlog", "demo"],
        env=os.environ | {"TMPDIR": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def processes_using(folder: Path, threads: int = 1) -> list[str]:
    """The command lines that name the demo's folder, which none of its processes does without."""
    lines = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):  # It is just starting or ending.
            if process.num_threads() >= threads:
                lines.append(" ".join(process.cmdline()))
    return [line for line in lines if str(folder) in line]


def gone(folder: Path) -> bool:
    deadline = time.monotonic() + 60
    while processes_using(folder) and time.monotonic() < deadline:
        time.sleep(0.02)
    return not processes_using(folder)


@pytest.mark.slow
def test_attempts_requests_and_effects_are_as_promised(tmp_path):
    demo = start(tmp_path)
    out, err = demo.communicate(timeout=100)
    assert (demo.returncode, err) == (0, ""), out
    counts = re.findall(r"attempts (\d) · requests (\d) · accepted effects (\d)", out)
    assert counts == [("2", "1", "1"), ("2", "2", "1"), ("2", "2", "2"), ("2", "1", "1"), ("3", "1", "1")]
    assert out.count("sends the charge again") == 2
    assert out.count("SIGKILL") == 5
    assert "looks the order up, and finds ch_5" in out
    assert out.index("holds the run") < out.index("finds ch_6, and resolves the doubt")
    assert out.endswith("charged once.\n")
    assert out.count("a duplicate") == 1
    (kept, takeover) = re.findall(
        r"(\d) of 5 parts as promised; takeover within (\d+) ms; [\d.]+ s in all", out
    )[0]
    assert kept == "5"
    assert int(takeover) < 3000, "liveness decides, not the lease of 30 s"
    assert max(map(len, out.splitlines())) <= 100
    assert list(tmp_path.iterdir()) == []
    assert gone(tmp_path)


def read_until(demo: subprocess.Popen[str], text: str) -> None:
    assert any(text in line for line in demo.stdout)


@pytest.mark.parametrize(
    ("number", "shown"),
    [(signal.SIGINT, "accepted effects"), (signal.SIGTERM, "Destination: ")],
    ids=["SIGINT between two parts", "SIGTERM while workers start"],
)
def test_stopped_in_the_middle_it_leaves_nothing(tmp_path, number, shown):
    demo = start(tmp_path)
    read_until(demo, shown)
    assert processes_using(tmp_path)
    demo.send_signal(number)
    _, err = demo.communicate(timeout=20)
    # Wine refuses a socket's send while another thread's is under way. The signal is handled all the same.
    err = re.sub(r"(?s)Exception ignored when trying to send to the signal.*?WinError 10035", "", err)
    assert (demo.returncode, "Traceback" in err) == (1, False), err
    assert gone(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_even_killed_it_leaves_no_process(tmp_path):
    demo = start(tmp_path)
    read_until(demo, "Destination: ")
    # On Windows, a process whose creation is cut short waits for ever, before any of its code has run.
    while len(processes_using(tmp_path, threads=2 if WINDOWS else 1)) < len(PARTS) + 2:
        assert demo.poll() is None
    demo.kill()
    demo.communicate()
    assert gone(tmp_path)


def test_a_count_that_is_not_as_promised_is_said_and_not_counted_as_kept(capsys):
    moments = (Moment(0.0, "A", SIGKILL), Moment(0.04, "B", TAKEOVER))
    as_promised = Outcome(PARTS[1], Counts(2, 2, 1), moments)
    charged_twice = Outcome(PARTS[1], Counts(2, 2, 2), moments)
    assert (as_promised.as_promised, charged_twice.as_promised) == (True, False)
    verdict([as_promised, charged_twice], 1.0)
    assert capsys.readouterr().out == "\n1 of 2 parts as promised; takeover within 40 ms; 1.0 s in all\n"
