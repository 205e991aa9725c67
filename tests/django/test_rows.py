"""Rows as arguments and results. The checks have a process of their own, because they configure Django."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

CHECKS = Path(__file__).parents[1] / "apps" / "django_rows.py"


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_rows_are_stored_loaded_and_compared(
    tmp_path: Path, database: str, request: pytest.FixtureRequest
) -> None:
    server = [request.getfixturevalue("postgres_database")] if database == "postgres" else []
    done = subprocess.run(
        [sys.executable, CHECKS, tmp_path, *server], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "Ran 21 tests" in done.stderr
