"""The benchmark of ``retry="patient"`` runs, and counts what its tables say."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from benchmarks.patient import BACKLOGS, POLICIES, End, cell, comparison, cost_of, query_of
from benchmarks.throughput.place import Place


def test_the_comparison_counts_copies_without_dbos(monkeypatch, capsys) -> None:
    monkeypatch.setitem(sys.modules, "dbos", None)
    comparison(
        ["refused, 10 min", "429, 10 min", "declared 429, 10 min", "503, 10 min", "timeouts, 10 min"],
        spread=[0.01],
    )
    lines = capsys.readouterr().out.splitlines()
    assert "dbos is missing" in lines[1]
    assert lines[-7:] == [
        "| outage | patient, key | patient, resend |",
        "|---|---|---|",
        "| refused, 10 min | 0 (1) | 0 (1) |",
        "| 429, 10 min | 0 (1) | 2 (1) |",
        "| declared 429, 10 min | 0 (1) | 0 (1) |",
        "| 503, 10 min | 0 (1) | 2 (1) |",
        "| timeouts, 10 min | 0 (1) | 2 (3) |",
    ]


def test_one_unfinished_run_shows_in_its_cell() -> None:
    assert cell([End("succeeded", 3.0, 4), End("succeeded", 5.0, 4), End("held", 0.0, 4)]) == "held (4)"


def test_the_cost_counts_every_attempt() -> None:
    patient, plain = (cost_of(policy, runs=2, length=6 * 3600, step=1800) for policy in POLICIES)
    assert patient.attempts == plain.attempts == 2 * 13
    assert 0 < patient.stored < plain.stored
    assert 0 < patient.logged <= plain.logged


@pytest.mark.parametrize("backlog", BACKLOGS)
async def test_the_query_finds_the_failing_runs(tmp_path: Path, backlog: str) -> None:
    found, *_ = await query_of(Place(tmp_path), backlog, runs=40)
    assert found == (0 if backlog == "healthy" else 40)
