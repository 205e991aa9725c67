"""Danger: the process dies on the line after an effect, and the next attempt sends it again or holds it."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support import APPS
from support.platforms import KILLED, WINDOWS


@pytest.mark.parametrize("rounds", [1, pytest.param(9, marks=pytest.mark.long)])
@pytest.mark.timeout(900)  # Where there is no fork, each of its processes imports everything.
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def test_a_call_that_has_returned_is_replayed(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, rounds: int
) -> None:
    store = str(tmp_path / "runs.db") if kind == "sqlite" else request.getfixturevalue("postgres_database")
    command = [sys.executable, str(APPS / "dies_on_return.py"), store, str(tmp_path / "sent"), str(rounds)]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    runs = [json.loads(line) for line in printed.splitlines()]
    assert len(runs) == 18 * rounds
    assert {run["ends"][0] for run in runs} == {1, KILLED, 3 if WINDOWS else -signal.SIGSEGV}
    assert [run for run in runs if (run["ends"][1], run["requests"]) != (0, 1)] == []
