"""Danger: long work looks hung, or its progress stays on the screen, hides a line, or gets into a log."""

from __future__ import annotations

import os
import re
import select
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import pytest
import shop_app
from support.platforms import NO_PTY, not_on_windows
from support.reader import steady_lines
from support.terminal import PATIENCE, Terminal

from effectlog import RunFailed, RunHeld
from effectlog.cli.progress import Progress
from effectlog.testing.conformance import GUARANTEES

needs_pty = not_on_windows(NO_PTY)


class Screen:
    """A Python process in a real terminal."""

    def __init__(self, terminal: Terminal, *words: str, columns: int = 100, **streams: int) -> None:
        import termios

        self.keyboard, theirs = os.openpty()
        termios.tcsetwinsize(theirs, (30, columns))
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs) | streams
        self.process = subprocess.Popen(
            [sys.executable, *words], cwd=terminal.folder, env=terminal.env, **streams
        )
        os.close(theirs)
        self.written = b""

    def _read(self) -> bytes:
        assert select.select([self.keyboard], [], [], PATIENCE)[0], self.written
        more = b""
        with suppress(OSError):  # Linux reports the end as an error.
            more = os.read(self.keyboard, 65536)
        self.written += more
        return more

    def wait_for(self, pattern: str) -> None:
        while not re.search(pattern.encode(), self.written):
            assert self._read(), self.written

    def at_end(self) -> str:
        """What stays visible. After a carriage return, text covers only as much as it is long."""
        while self._read():
            pass
        self.process.wait(PATIENCE)
        lines = []
        for written in self.written.decode().split("\n"):
            line = ""
            for piece in written.split("\r"):
                line = piece + line[len(piece) :]
            lines.append(line.rstrip())
        return "\n".join(lines)

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()
        os.close(self.keyboard)


@pytest.fixture
def start(terminal):
    with ExitStack() as stack:
        yield lambda *words, **options: stack.enter_context(closing(Screen(terminal, *words, **options)))


RECONCILE = "reconcile --effect charge --csv bank.csv --id-column id --any-status --by ann --value-column ref --value-type text"
RELEASE = "resolve --effect charge --not-applied --by ann"


@pytest.fixture
def shop(terminal, monkeypatch):
    """Three failed runs, and a held one that the bank's export lists."""
    monkeypatch.chdir(terminal.folder)
    with terminal.log() as log:
        for number in range(3):
            with pytest.raises(RunFailed):
                log.sync.run(shop_app.fails.with_options(correlation_id="ann"), number)
        with pytest.raises(RunHeld):
            log.sync.run(shop_app.sell, "A-1")
        (charge,) = log.sync.list_runs(state="held")[0].effects
    (terminal.folder / "bank.csv").write_text(f"id,ref\n{charge.operation_id},ch_1\n")
    return terminal


def typed(shop, command):
    *words, last = command.split()
    return [*words, last, *([shop.inside(*words, "--json").json["plan"]] if last == "--apply" else [])]


@needs_pty
@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("purge --older-than 0s", "deleting runs  3 so far"),
        ("erase --correlation ann --yes", r"erasing runs  \[-+\]  0/3.*clearing"),
        ("erase --correlation ann", "finding the runs"),
        (f"{RECONCILE} --apply", r"comparing.*recording answers  \[-+\]  0/1"),
        (f"{RELEASE} --apply", r"reading the doubts.*recording answers  \[-+\]  0/1"),
        ("backup copy.db", "copying the store"),
        ("backup nowhere/copy.db", "copying the store"),
        ("migrate", "migrating the store"),
        ("check-store", rf"checking guarantees  \[#+-+\]  \d+/{len(GUARANTEES)}"),
        ("retry --state failed", r"retry runs  \[-+\]  0/3"),
        ("cancel --task shop_app.sell", r"cancel runs  \[-+\]  0/1"),
        ("cancel 0000aaaa 0000bbbb", r"cancel runs  \[-+\]  0/2"),
        ("undo --correlation ann --by ann", r"undo runs  \[-+\]  0/3"),
    ],
)
def test_a_terminal_shows_progress_and_is_left_with_what_a_pipe_gets(shop, start, command, shown):
    words = typed(shop, command)
    twin = Terminal(shutil.copytree(shop.folder, shop.folder / "twin"))
    screen = start("-m", "effectlog", *words)
    piped = twin(*words)
    left = screen.at_end()
    screen.wait_for(shown)
    assert screen.process.returncode == piped.code
    expected = (piped.err + piped.out).replace(str(twin.folder), str(shop.folder))
    assert sorted(steady_lines(left)) == sorted(steady_lines(expected))


@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("retry --state failed", 3),
        ("retry --message no_such", 0),
        ("cancel --since 1d", 4),
        (RECONCILE, 2),
        (RELEASE, 1),
    ],
)
def test_each_run_or_line_is_counted_once_even_if_it_is_skipped(shop, monkeypatch, command, count):
    steps = []
    monkeypatch.setattr(Progress, "advance", lambda _: steps.append(1))
    done = shop.inside(*command.split())
    assert (done.code, done.err, len(steps)) == (0, "", count)


def test_an_erase_counts_each_batch(shop, monkeypatch):
    counts = []
    monkeypatch.setattr("effectlog._core.runs.erase.BATCH", 2)
    monkeypatch.setattr(Progress, "show", lambda _, _label, *count: counts.append(count))
    assert shop.inside("erase", "--correlation", "ann", "--yes").code == 0
    assert counts == [(0, 3), (2, 3), ()]


@needs_pty
def test_progress_stays_out_of_redirected_json_and_fits_a_narrow_terminal(shop, start):
    with (saved := shop.folder / "retried.json").open("wb") as file:
        screen = start("-m", "effectlog", "retry", "--state", "failed", "--json", columns=20, stdout=file)
    assert screen.at_end() == ""
    assert max(map(len, screen.written.split(b"\r"))) == 19
    assert re.fullmatch(rb"\{[^\r]*\}\n", saved.read_bytes())


@needs_pty
def test_the_next_program_of_a_pipeline_has_the_terminal_to_itself(shop, start):
    screen = start("-m", "effectlog", "retry", "--state", "failed", stdout=subprocess.PIPE)
    screen.at_end()
    assert (screen.process.returncode, screen.written) == (0, b"")


@needs_pty
def test_blocked_work_shows_a_sign_of_life_which_ctrl_c_wipes(shop, start):
    with closing(sqlite3.connect(shop.store)) as other:
        other.execute("BEGIN IMMEDIATE")
        screen = start("-m", "effectlog", "erase", "--correlation", "ann", "--yes")
        screen.wait_for(r"  [1-9]\d* s")
        screen.process.send_signal(signal.SIGINT)
    assert screen.at_end() == "\nAborted!\n"


@needs_pty
def test_a_line_a_warning_and_a_question_get_a_clean_line(start):
    program = """if True:
        import warnings
        from effectlog.cli.output import confirm, echo
        from effectlog.cli.progress import Progress
        with Progress("a" * 70) as progress:
            echo("short")
            progress.show("b" * 70)
            warnings.warn_explicit("mind", UserWarning, "shop", 1)
            progress.show("c" * 70)
            confirm("careful", "Go on?")
    """
    screen = start("-c", program)
    screen.wait_for(r"\[y/N\]: ")
    assert not select.select([screen.keyboard], [], [], 0.3)[0], "the question was overwritten"
    os.write(screen.keyboard, b"y\n")
    assert screen.at_end() == "short\nshop:1: UserWarning: mind\neffectlog: careful\nGo on? [y/N]: y\n"


@needs_pty
@pytest.mark.postgres
def test_the_matching_runs_are_counted_on_postgresql(terminal, postgres_database):
    there = Terminal(terminal.folder, postgres_database)
    with there.log() as log:
        for number in range(3):
            log.sync.enqueue(shop_app.fails, number)
    with closing(Screen(there, "-m", "effectlog", "cancel", "--state", "pending")) as screen:
        screen.wait_for("  0/3")
        assert screen.at_end().endswith("\n3 runs cancelled or cancelling\n")
