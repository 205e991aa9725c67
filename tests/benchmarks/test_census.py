"""The census runs. It fails unless each piece of work returns the right result."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.census.rows import ROWS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "rows"),
    [
        pytest.param("sqlite", ["pydantic_argument", "children_in_turn", "approvals"], id="sqlite-some"),
        pytest.param("sqlite", [*ROWS], marks=pytest.mark.long, id="sqlite-all"),
        pytest.param("postgres", [*ROWS], marks=[pytest.mark.long, pytest.mark.postgres], id="postgres-all"),
    ],
)
def test_each_row_gets_a_figure(store: str, rows: list[str]) -> None:
    command = [sys.executable, "-m", "benchmarks.census", "--quick", "--store", store, "--rows", *rows]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    table = [line.split(" | ") for line in done.stdout.splitlines() if line.startswith("| ")][1:]
    assert [cells[0] for cells in table] == [f"| {ROWS[name].title}" for name in rows]
    assert all(float(cells[2].replace(",", "")) >= 0 for cells in table)
