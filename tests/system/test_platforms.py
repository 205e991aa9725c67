"""Danger: something that a newcomer does works only on Linux. These run on Linux, and under Wine."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import sqlite3
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from support.platforms import WINDOWS
from support.terminal import Terminal
from support.worker_processes import Field, completed
from worker_app import stays_once

from effectlog import EffectLog, Retry, RunFailed, RunHeld, durable_task, effect
from effectlog._base import printable, user_warnings
from effectlog._base.internals.references import any_sqlite_transaction
from effectlog._core.keys.identity import new_run_id
from effectlog.cli import status
from effectlog.clock import WALL_CLOCK, SystemClock, utc
from effectlog.store.sqlite import database_file


@effect(key="charge:{order}", in_doubt="hold")
def charge(order: str) -> str:
    raise TimeoutError(order)


@durable_task(key="order:{order}")
def pay(order: str) -> str:
    return charge(order)


def held(terminal: Terminal, order: str) -> None:
    with terminal.log(), pytest.raises(RunHeld):
        pay(order)


def paid(terminal: Terminal, order: str) -> str:
    with terminal.log():
        return pay(order)


def test_every_stored_time_has_a_date() -> None:
    assert [utc(seconds).year for seconds in (-1e300, -1.0, 4e10, 1e300)] == [1, 1969, 3237, 9999]
    assert utc(1_700_000_000.25) == datetime(2023, 11, 14, 22, 13, 20, 250_000, UTC)


def test_leases_follow_a_clock_that_all_processes_share() -> None:
    clock = SystemClock()
    asks = "from effectlog.clock import SystemClock as C; print(C().identity, C().monotonic())"
    before = clock.monotonic()
    identity, now = subprocess.check_output([sys.executable, "-c", asks], text=True).split()
    assert identity == clock.identity != WALL_CLOCK
    assert before < float(now) < clock.monotonic()


def test_run_ids_keep_their_order_within_a_step_of_the_clock() -> None:
    ids = []
    for _ in range(40):
        ids.append(new_run_id())
        time.sleep(0.001)
    assert ids == sorted(ids)


booked: set[int] = set()


@effect(key="cancel")
def cancel(room: int) -> None:
    booked.discard(room)


@effect(key="book", undo=cancel)
def book(room: int) -> None:
    booked.add(room)


@durable_task(on_failure="undo", retry=Retry(max_attempts=1))
def books_again(room: int) -> None:
    cancel(room)
    book(room)
    raise LookupError(room)


def test_a_cancellation_just_before_a_booking_is_not_taken_for_its_undo() -> None:
    with EffectLog(":memory:") as log:
        for room in range(10):
            with pytest.raises(RunFailed, match="It is undone"):
                log.sync.run(books_again, room)
    assert booked == set()


def test_a_frozen_wall_clock_is_obeyed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 10**18)
    monkeypatch.setattr(time, "time", lambda: 1e9)
    assert SystemClock().wall() == 1e9


def test_a_key_in_windows_quotes_is_one_word(monkeypatch: pytest.MonkeyPatch) -> None:
    command = "effectlog resolve 01a " + printable._windows_word("mail Ann's bank") + " --by YOU"
    assert status.COMMAND.findall(f"run '{command}' now") == [command]
    monkeypatch.setattr(user_warnings, "show_effect_keys", False)
    assert user_warnings.without_keys(command) == "effectlog resolve 01a (hidden) --by YOU"


def test_a_held_run_is_listed_and_its_key_is_taken_as_typed(tmp_path: Path) -> None:
    terminal, order = Terminal(tmp_path), "a$$b%PATH%*"
    held(terminal, order)
    assert "held" in terminal("runs").out
    assert f"charge:{order}" in terminal("show", "--key", f"order:{order}").out


def test_a_path_may_begin_with_a_tilde_where_no_shell_expands_it(tmp_path: Path) -> None:
    held(terminal := Terminal(tmp_path), "A")
    done = terminal("runs", "--store", "~/orders.db", env={"USERPROFILE": str(tmp_path)})
    assert ("held" in done.out) == WINDOWS, done.err


@pytest.mark.parametrize("text", ["ch_A-42", "1234", "null", "@ann", 'say "é"'])
def test_a_text_is_given_without_nested_quotes(tmp_path: Path, text: str) -> None:
    held(terminal := Terminal(tmp_path), "A")
    done = terminal.inside("resolve", "--key", "order:A", "charge:A", "--applied-text", text, "--by", "me")
    assert (done.code, paid(terminal, "A")) == (0, text), done.err


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (["--applied", "ch_A"], "use --applied-text TEXT"),  # What PowerShell leaves of '"ch_A"'.
        (["--applied-text", ""], "is empty"),  # An unset variable.
        (["--applied-text", "..."], "put the real result"),
        (["--applied-text", "a", "--applied", "1"], "say what happened"),
        (["--applied-text", "a", "--not-applied"], "say what happened"),
    ],
)
def test_an_unclear_answer_records_nothing(tmp_path: Path, answer: list[str], told: str) -> None:
    held(terminal := Terminal(tmp_path), "A")
    done = terminal.inside("resolve", "--key", "order:A", "charge:A", *answer, "--by", "me")
    assert (done.code, told in done.err) == (2, True), done.err
    held(terminal, "A")


@pytest.mark.parametrize("order", ["A-42", "Ann's 5% & <more>, (@home)"])
def test_a_suggested_command_can_be_pasted_into_the_systems_shell(tmp_path: Path, order: str) -> None:
    (folder := tmp_path / "my shop").mkdir()
    held(terminal := Terminal(folder), order)
    shown = terminal.inside("doubts", "--store", terminal.store).out
    (line,) = (line.strip() for line in shown.splitlines() if " --applied" in line)
    command = line.replace("effectlog", f"{sys.executable} -m effectlog", 1).replace("...", "ch_1")
    subprocess.run(command, shell=True, check=True)
    assert paid(terminal, order) == "ch_1"


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("order:A-42", "order:A-42"),
        ("C:\\Users\\Zoë\\my shop.db", '"C:\\Users\\Zoë\\my shop.db"'),
        ("a,b", '"a,b"'),
        ("", '""'),
        ("$(calc)", "'$(calc)'"),
        ("$'; calc; \u2019", "'$''; calc; \u2019\u2019'"),
        ("\u201d; calc", "'\u201d; calc'"),
        ('" & calc', "'\\x22 \\x26 calc'"),
        ("-a.b", '"-a.b"'),
        ("a\ncalc", "'a\\x0acalc'"),
    ],
)
def test_no_shell_of_windows_executes_a_part_of_a_word(text: str, word: str) -> None:
    assert printable._windows_word(text) == word


@pytest.mark.timed
async def test_a_killed_owner_is_followed_at_once_and_a_live_one_is_not(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback((field := Field(tmp_path)).end)
        first = field.worker()
        async with EffectLog(field.db) as log:
            run = await log.enqueue(stays_once, "a")
            await completed(run, 1)
            await asyncio.to_thread(field.worker)
            assert len((await run.record()).attempts) == 1
            killed = time.time()
            await asyncio.to_thread(first.kill)
            assert await run.result(10) == "a:2"
            took = (await run.record()).attempts[1].started_at.timestamp() - killed
    print(f"taken over {took * 1000:.0f} ms after the kill")
    assert took < 1.0


def test_an_open_transaction_is_found_without_listing_every_object(monkeypatch: pytest.MonkeyPatch) -> None:
    """That list holds the tuples that other threads are building, which raises SystemError in them."""

    class Traced(type("Pooled", (sqlite3.Connection,), {})): ...

    monkeypatch.delattr(gc, "get_objects")
    for kind in (sqlite3.Connection, Traced):
        with contextlib.closing(sqlite3.connect(":memory:", factory=kind)) as connection:
            connection.execute("BEGIN")
            assert any_sqlite_transaction()
        assert not any_sqlite_transaction()


def test_a_folder_with_an_icon_is_writable_on_windows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Windows marks "Documents" and "Desktop" as read-only. Wine ignores the mark, so the mode is given."""
    monkeypatch.setattr(type(tmp_path), "stat", lambda _: os.stat_result((0o40555, *[0] * 9)))
    writable = database_file._writable(tmp_path)
    monkeypatch.undo()
    assert writable == WINDOWS
