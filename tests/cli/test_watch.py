"""``--watch`` shows what happens meanwhile, ends where nothing more can, and leaves a clean terminal."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import time
from typing import Any

import pytest
import shop_app
from support.platforms import NO_PTY, not_on_windows
from support.terminal import Terminal

from effectlog.cli import output

SOON = 20.0


class Screen:
    """A real terminal of 30 lines, and what a command has written there so far."""

    def __init__(self) -> None:
        import termios

        self._master, self.slave = os.openpty()
        termios.tcsetwinsize(self.slave, (30, 100))
        self._written = ""

    def wait_for(self, pattern: str) -> str:
        """The last picture, once it fits."""
        until = time.monotonic() + SOON
        while not re.search(pattern, self.picture, re.DOTALL):
            assert time.monotonic() < until, self.picture
            self._written += os.read(self._master, 65536).decode()
        return self.picture

    @property
    def picture(self) -> str:
        return self._written.rpartition("\x1b[H")[2]


@not_on_windows(NO_PTY)
async def test_a_list_in_a_terminal_follows_and_ends_by_ctrl_c(terminal: Terminal) -> None:
    screen = Screen()
    async with terminal.log() as log:
        run = await log.enqueue(shop_app.fails, 1)
        watching = terminal.start("runs", "--watch", stdout=screen.slave)
        assert run.id[-8:] in screen.wait_for("pending.*\x1b\\[J")
        await run.cancel()
        screen.wait_for("cancelled.*\x1b\\[J")
    watching.send_signal(signal.SIGINT)
    assert watching.communicate(timeout=SOON)[1] == ""
    assert watching.returncode == 0


async def test_one_run_is_shown_to_its_end_each_change_once(terminal: Terminal) -> None:
    async with terminal.log() as log:
        run = await log.enqueue(shop_app.total, shop_app.date(2026, 11, 2))
        watching = terminal.start("show", run.id[-8:], "--watch", "--json")
        assert watching.stdout is not None
        first = watching.stdout.readline()
        async with log.worker():
            await run.result()
        text = first + watching.stdout.read()
    assert (watching.wait(SOON), watching.communicate()[1]) == (0, "")
    states = [record["state"] for record in documents(text)]
    assert (states[0], states[-1]) == ("pending", "succeeded")
    assert len(states) <= 3


def documents(text: str) -> list[dict[str, Any]]:
    found, at = [], 0
    while text[at:].strip():
        document, length = json.JSONDecoder().raw_decode(text[at:])
        found.append(document)
        at += length + 1
    return found


def test_what_is_higher_than_the_terminal_is_told(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "10")
    monkeypatch.setenv("LINES", "6")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    output.redraw("one\n" + "two" * 5 + "\nthree\nfour\nfive")
    lines = re.sub("\x1b\\[.", "", capsys.readouterr().out).splitlines()
    assert lines == ["one", "two" * 5, "three", "… 2 more lines"]
