"""Danger: lines wrap and columns shift until a held run is overlooked, or stored text moves the cursor."""

from __future__ import annotations

import re
import sqlite3
import time
from datetime import UTC, datetime, timedelta

import pytest
import shop_app

from effectlog._base.model import ErrorInfo
from effectlog._base.printable import one_line, printable
from effectlog._tools.operator.formats import ago, error_text, size, span
from effectlog.cli import output
from effectlog.cli.output import Column, table

COLUMNS = (
    Column("ID"),
    Column("TASK", flexible=True),
    Column("N", right=True),
    Column("NOTE", flexible=True),
)


@pytest.fixture(autouse=True)
def terminal_of_people(monkeypatch):
    monkeypatch.setattr(output, "is_terminal", lambda: True)


def test_what_is_too_wide_is_cut_where_it_may_be(monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    rows = [("x" * 20, "t" * 90, 7, "short"), ("y", "task", 12345, "n" * 90)]
    lines = table(COLUMNS, rows).splitlines()
    assert max(map(len, lines)) <= 60
    assert all("x" * 20 in line or "y" in line or "ID" in line for line in lines)
    assert lines[0].index("NOTE") == lines[1].index("short") == lines[2].index("nn")
    assert "…" in lines[1]
    assert "…" in lines[2]


def test_a_value_of_megabytes_does_not_take_a_step_for_each_character(monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    began = time.process_time()
    (_, line) = table(COLUMNS, [("x", "t" * 5_000_000, 7, "n" * 5_000_000)]).splitlines()
    assert time.process_time() - began < 2.0  # It took half a minute.
    assert len(line) <= 60
    assert line.count("…") == 2


def test_a_table_that_fits_is_not_cut(monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    assert table(COLUMNS, [("a", "b", 1, None)]) == "ID  TASK  N  NOTE\na   b     1"


async def test_a_list_of_real_runs_fits_into_a_hundred_columns(terminal):
    async with terminal.log() as log, log.worker():
        for order in ("A-1", "B" * 300):
            with pytest.raises(Exception, match="held"):
                await (await log.enqueue(shop_app.sell, order)).result(timeout=20)
    lines = terminal.inside("runs").out.splitlines()
    assert len(lines) == 3
    assert max(map(len, lines)) <= 100


def test_nothing_is_cut_for_a_program_or_a_file(monkeypatch, capsys):
    monkeypatch.undo()  # Pytest's own output is no terminal.
    monkeypatch.setenv("COLUMNS", "60")
    run_id, task, note = "01930000-0000-7000-8000-000012345678", "t" * 90, "n" * 5_000
    text = table(COLUMNS, [(output.short_id(run_id), task, 7, note), ("y", "task", 8, "")])
    assert "…" not in text
    assert text.splitlines()[1].split() == [run_id, task, "7", note]
    assert max(map(len, text.splitlines()[::2])) < 200, "a long cell must not move the columns of all others"


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("effectlog.EffectConflict", "EffectConflict"),
        ("effectlog.errors.EffectConflict", "EffectConflict"),
        ("effectlog.WorkerLost", "WorkerLost"),
        ("effectlog_shop.errors.Declined", "effectlog_shop.errors.Declined"),
        ("shop.effectlog.Declined", "shop.effectlog.Declined"),
    ],
)
def test_whose_error_it_is_leaves_room_for_what_it_says(stored, shown):
    assert error_text(ErrorInfo(stored, "no")) == f"{shown}: no"


def test_stored_text_can_not_steer_the_terminal():
    assert printable("a\x1b[2Jb\rc\u202ed\ud800") == "a\\x1b[2Jb\\rc\\u202ed\\ud800"
    assert printable("two\nlines") == "two\nlines"
    assert one_line("two\n \tlines ") == "two lines"


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0, "0 s"),
        (0.05, "50 ms"),
        (59, "59 s"),
        (119, "119 s"),
        (120, "2 min"),
        (7200, "2 h"),
        (172800, "2 d"),
    ],
)
def test_a_duration_is_read_at_a_glance(seconds, expected):
    assert span(seconds) == expected
    now = datetime(2026, 11, 2, tzinfo=UTC)
    assert ago(now - timedelta(seconds=seconds), now) == f"{expected} ago"


def test_sizes():
    assert [size(0), size(2048), size(3 << 20), size(5 << 30)] == ["0 B", "2 KiB", "3 MiB", "5.0 GiB"]


async def test_a_run_from_before_the_clock_was_set_back_has_no_negative_age(terminal):
    async with terminal.log() as log:
        await log.enqueue(shop_app.fails, 1)
    with sqlite3.connect(terminal.store) as connection:
        connection.execute("UPDATE effectlog_runs SET created_at = created_at + 3600")
    connection.close()
    (_, line) = terminal.inside("runs").out.splitlines()
    assert " 0 s " in line


LONG_KEY = f"order:{'x' * 200}:A-17"


@pytest.fixture
def keyed(terminal):
    with terminal.log() as log:
        for key in (LONG_KEY, None, "order:A-1"):
            log.sync.enqueue(shop_app.fails.with_options(idempotency_key=key), 1)
    return terminal


def test_a_pipe_gets_each_whole_run_key_before_the_note(keyed):
    titles, *rows = (re.split("  +", line) for line in keyed("runs").out.splitlines())
    assert titles == ["RUN", "STATE", "TASK", "AGE", "ATT", "REQ", "DONE", "KEY", "NOTE"]
    assert [row[7] for row in rows] == ["order:A-1", "-", LONG_KEY]


@pytest.mark.parametrize("columns", [60, 80, 120])
def test_a_long_run_key_keeps_both_ends_and_a_narrow_terminal_drops_the_numbers(keyed, monkeypatch, columns):
    monkeypatch.setattr(output, "width", lambda: columns)
    lines = keyed.inside("runs").out.splitlines()
    assert max(map(len, lines)) <= columns
    assert ("ATT" in lines[0]) is (columns > 80)
    assert " order:A-1" in lines[1]
    assert re.search(r" order:?x*…x*:A-17", lines[3])
