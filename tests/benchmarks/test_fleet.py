"""The fleet's benchmark knows the store's tables and statements, so a change of them can break it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.peers import absurd_peer, dbos_peer


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "rows",
    [
        "claims cold",
        pytest.param("within idle snapshot connections light purge busy limits", marks=pytest.mark.long),
    ],
)
def test_each_line_gets_a_figure_and_a_missing_peer_is_named(rows: str) -> None:
    missing = [module.PEER.name for module in (dbos_peer, absurd_peer) if module.PEER.missing]
    command = [sys.executable, "-m", "benchmarks.fleet", "--quick", "--rows", *rows.split()]
    command += ["--systems", "effectlog", *missing]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    lines = [line.split("|")[1:-1] for line in done.stdout.splitlines()[2:] if line.startswith("|")]
    assert len(lines) >= len(rows.split())
    zeros = [what for what, figure in lines if float(figure.replace(",", "")) <= 0]
    assert all("packets that wake it" in what or "server CPU for each" in what for what in zeros)
    assert all(f"not measured: {name} (pip install" in done.stdout for name in missing)
