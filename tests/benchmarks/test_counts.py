"""The danger: an interruption costs a request, an effect or a result more (or less) than the documentation
says.

Plays every scenario in every form once, with real processes and real signals, through the command that people
use. The gate plays them on SQLite. On PostgreSQL, each takes a second.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.shared_folders import made_once

from benchmarks.failure_window.judging import counts, judge
from benchmarks.failure_window.scenarios import CASES, Act, Case
from benchmarks.throughput.embedded import in_sequence

ROOT = Path(__file__).parents[2]
ALL = tuple(dict.fromkeys(case.row for case in CASES))
SOME = ("S3b", "S4", "S5", "S6")


def stores(case: Case) -> list[Any]:
    rest = [] if case.row in SOME else [pytest.mark.long]
    return [
        pytest.param("sqlite", case, ALL, id=f"sqlite-{case.id}"),
        pytest.param("postgres", case, ALL if rest else SOME, id=f"postgres-{case.id}", marks=rest),
    ]


def played(store: str, rows: tuple[str, ...]) -> Path:
    """Return the folder with the results of these scenarios, which are played once in a run of the tests."""

    def play(folder: Path) -> None:
        options = ["--quick", "--store", store, "--out", str(folder), "--only", *rows]
        command = [sys.executable, "-m", "benchmarks.failure_window", *options]
        done = subprocess.run(command, check=False, cwd=ROOT, capture_output=True, text=True, timeout=280)
        assert done.returncode == 0, done.stdout + done.stderr

    return made_once("-".join(["failure_window", store, *rows]), play)


@pytest.fixture
def record(store: str, case: Case, rows: tuple[str, ...]) -> dict[str, Any]:
    path = played(store, rows) / "runs" / store / f"{case.id}-1" / "record.json"
    found: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    return found


@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize(("store", "case", "rows"), [each for case in CASES for each in stores(case)])
@pytest.mark.timeout(600)
@pytest.mark.paced
@pytest.mark.slow
def test_a_scenario_comes_out_as_specified(case: Case, record: dict[str, Any]) -> None:
    assert judge(record, case).wrong == ()
    assert counts(record) == (case.resolved or case.expected)


@pytest.mark.gate_runs("sqlite")
@pytest.mark.parametrize(
    ("store", "rows"),
    [("sqlite", ALL), ("postgres", SOME), pytest.param("postgres", ALL, marks=pytest.mark.long)],
    ids=["sqlite", "postgres", "postgres, all"],
)
@pytest.mark.timeout(600)
@pytest.mark.paced
@pytest.mark.slow
def test_the_table_and_the_aggregate_tell_what_the_records_hold(store: str, rows: tuple[str, ...]) -> None:
    out = played(store, rows)
    aggregate = json.loads((out / "aggregate.json").read_text(encoding="utf-8"))[store]
    assert set(aggregate["cases"]) == {case.id for case in CASES if case.row in rows}
    assert aggregate["wrong"] == []
    table = (out / "table.md").read_text(encoding="utf-8")
    assert "2/2 B 3,979 to 4,007 ms" in table
    assert ("owner and lease are stored" in table) is (rows == ALL)


@pytest.mark.timeout(600)
@pytest.mark.paced
@pytest.mark.slow
def test_a_run_is_drawn_as_svg_and_png() -> None:
    out = played("sqlite", ALL)
    for name in ("S4-resend-sqlite", "S6-keyed-sqlite"):
        assert (out / f"{name}.png").read_bytes().startswith(b"\x89PNG")
        assert "<svg" in (out / f"{name}.svg").read_text(encoding="utf-8")


@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize(
    ("store", "case", "rows"), [each for case in CASES if case.id == "S6-keyed" for each in stores(case)]
)
@pytest.mark.timeout(600)
@pytest.mark.paced
@pytest.mark.slow
def test_a_record_that_went_wrong_is_not_passed_over(case: Case, record: dict[str, Any]) -> None:
    """The judge must be able to say no, or it says nothing."""
    assert case.act is Act.PAUSE
    second = {**record, "effects": record["effects"] * 2}
    assert judge(second, case).wrong == ("2/2 instead of 2/1",)
    overwritten = {**record, "result": {**record["result"], "by": "A"}}
    assert any("stored result is A's" in what for what in judge(overwritten, case).wrong)
    paused = [{**r, "lease_expires": 1e9} if r["when"] == "paused" else r for r in record["persisted"]]
    assert any("a lease that ended at" in what for what in judge({**record, "persisted": paused}, case).wrong)
    forgotten = {**record, "journal": {**record["journal"], "evidence": None}}
    assert any("not kept as evidence" in what for what in judge(forgotten, case).wrong)


# The danger: an effect takes a third commit, or returns before its second.

EFFECTS = 200
AROUND = 5
"""Commits for creating, claiming and ending the run, and for heartbeats that come in between."""


async def test_a_sequence_costs_two_durable_commits_an_effect(tmp_path: Path) -> None:
    rate = await in_sequence(str(tmp_path / "runs.db"), EFFECTS)
    assert rate.commits is not None
    assert 2 * EFFECTS <= rate.commits <= 2 * EFFECTS + AROUND
