"""The danger: the comparison flatters effectlog, by its arithmetic or by measuring something else."""

from __future__ import annotations

import contextlib
import re
import sqlite3
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.peers import ours, restate_peer
from benchmarks.peers.__main__ import main
from benchmarks.peers.peer import REMOTE
from benchmarks.peers.report import Report
from benchmarks.peers.rows import BEFORE, LIMIT, OURS, ROWS, Sizes, one_round
from benchmarks.throughput import floor
from benchmarks.throughput.figures import Rate

SIZES = Sizes(runs=2000, effects=1000, samples=25)
SLOW = replace(ours.PEER, packages=("slow",), runs_divisor=4)
PEERS = [
    ours.PEER,
    SLOW,
    replace(ours.PEER, packages=("fast",)),
    replace(ours.PEER, packages=("queue",), journals=False),
]
SECONDS = {
    OURS: [0.01, 0.04],
    BEFORE: [0.02, 0.08],
    LIMIT: [0.005, 0.01],
    "slow": [1, 1],
    "fast": [0.03, 0.04],
    "queue": [0.001, 0.001],
}


def report(row: str) -> Report:
    rates = {("sqlite", row, name): [Rate(1, each, 0) for each in taken] for name, taken in SECONDS.items()}
    return Report(["sqlite"], list(ROWS.values()), PEERS, SIZES, rates)


@pytest.mark.parametrize(("row", "best"), [("sequence", "29 (25 to 33)"), ("latency", "35.0 (30.0 to 40.0)")])
def test_speeds_are_compared_within_rounds_and_with_the_best_journal(row: str, best: str) -> None:
    cells = report(row).compared("sqlite", ROWS[row])
    assert cells["share of the limit"] == "37.5% (25.0% to 50.0%)"
    assert cells["times as fast as before"] == "2.00 (2.00 to 2.00)"
    assert cells["best peer that records calls"] == f"fast {best}"
    assert cells["times as fast as that peer"] == "2.00 (1.00 to 3.00)"


def test_the_cpu_times_of_def_and_async_are_compared_within_rounds() -> None:
    cpu = {"side_by_side": [1, 4], "side_by_side_def": [3, 8]}
    rates = {("sqlite", row, OURS): [Rate(1, 1, each) for each in taken] for row, taken in cpu.items()}
    tables = "".join(Report(["sqlite"], list(ROWS.values()), [ours.PEER], SIZES, rates).tables())
    assert "a `def` effect takes 2.50 (2.00 to 3.00) times" in tables


def test_a_chart_with_gaps_names_who_got_fewer_runs() -> None:
    assert "slow got 1/4 of the runs" in report("sequence").drawn()


def test_a_round_measures_a_shared_limit_once_and_shortens_only_runs() -> None:
    turns = one_round(["sqlite"], list(ROWS.values())[:4], [SLOW], SIZES, before=False)
    assert [(turn.system, turn.size) for turn in turns] == [
        (LIMIT, 2000),
        *[("slow", 500)] * 3,
        (LIMIT, 1000),
        ("slow", 1000),
    ]


def test_the_limit_commits_two_records_an_effect_in_hundreds(tmp_path: Path) -> None:
    rate = floor.side_by_side(str(tmp_path / "floor.db"), 200)
    assert (rate.count, rate.commits) == (1000, 20)
    with contextlib.closing(sqlite3.connect(tmp_path / "floor.db")) as connection:
        states = connection.execute("SELECT state, count(*) FROM floor GROUP BY state").fetchall()
    assert states == [("completed", 1000)]


@pytest.mark.parametrize(("row", "trips"), [("sender", 4), ("plain_new", 7), ("plain_repeat", 3)])
def test_a_plain_calls_round_trips_are_counted(postgres_database: str, row: str, trips: int) -> None:
    rate = ours.PEER.rows[row](postgres_database, 20)
    assert trips <= rate.trips < 2 * trips  # Heartbeats and notifications add some.


@pytest.mark.slow
def test_each_round_trip_of_a_call_takes_the_delay(
    postgres_database: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("EFFECTLOG_TEST_POSTGRES", postgres_database)
    options = "--store postgres --delay 10 --systems effectlog --rows plain_repeat --calls 3 --repetitions 1"
    assert main(options.split()) == 0
    out = capfd.readouterr().out
    _, delayed = re.findall(r"ended run, p50, ms \| ([\d,.]+) ", out)
    assert float(delayed.replace(",", "")) >= 3 * 10
    assert float(re.findall(r"round trip, ms \S+ and ([\d.]+)", out)[0]) >= 10


def test_a_system_with_a_server_of_its_own_is_left_out_of_the_delay() -> None:
    turns = one_round([REMOTE], [ROWS["sender"]], [ours.PEER, restate_peer.PEER], SIZES, before=False)
    assert [turn.system for turn in turns] == [OURS]


@pytest.mark.parametrize("options", ["--store sqlite --delay 1", "--delay 0", "--delay nan", "--delay 0,9"])
def test_a_delay_that_cant_be_measured_is_refused(options: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(options.split())
    assert "--delay" in capsys.readouterr().err.splitlines()[-1]


def test_an_absent_server_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EFFECTLOG_BENCH_RESTATE", str(tmp_path / "absent"))
    assert "npm install" in restate_peer.PEER.missing[-1]


@pytest.mark.slow
def test_before_imports_the_other_checkout_and_its_failure_spares_the_rest(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "effectlog").mkdir()
    (tmp_path / "effectlog" / "__init__.py").write_text("raise SystemExit('the other one')", encoding="utf-8")
    options = "--store sqlite --systems effectlog --rows replay --effects 3 --repetitions 1 --before"
    assert main([*options.split(), str(tmp_path)]) == 1
    out, err = capfd.readouterr()
    assert "the other one" in err
    assert "Failed, so left out: sqlite, replay, effectlog before" in out
    assert "| replay of 3 effects, ms | " in out
