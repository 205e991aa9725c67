"""A reader who follows the quickstart in a terminal sees what the page shows, and charges each card once."""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import httpx
import pytest
from support.snippets import code_blocks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PAGE = (Path(__file__).parents[2] / "docs" / "quickstart.md").read_text(encoding="utf-8")
SOON = 30.0
VARYING = r"\b[0-9a-f]{8}\b|\b\d+ s\b|\d{4}-\d\d-\d\d [\d:]+ UTC|(?<=127\.0\.0\.1:)\d+"
"""Ids, ages, times and the port."""


def comparable(text: str) -> list[str]:
    """The lines without what varies. Log lines come last, because they race with what a task prints."""
    lines = [" ".join(re.sub(VARYING, "X", line).split()) for line in text.splitlines()]
    return sorted(lines, key=lambda line: " effectlog: " in line)


def shows(output: str, shown: str) -> bool:
    """Whether the output has the page's lines in their order. An ellipsis stands for any text."""
    lines = iter(comparable(output))
    patterns = [re.escape(line).replace("…", ".*") for line in comparable(shown)]
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Shell:
    """One bash for the whole page. It writes to a terminal, where ``effectlog`` shortens ids."""

    def __init__(self, folder: Path) -> None:
        self._screen, terminal = pty.openpty()
        termios.tcsetwinsize(terminal, (40, 110))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._bash = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env={"PATH": path, "PYTHONUTF8": "1", "PYTHONWARNINGS": "error", "EFFECTLOG_UI_PORT": "0"},
            stdin=subprocess.PIPE,
            stdout=terminal,
            stderr=terminal,
            bufsize=0,
            start_new_session=True,
        )
        os.close(terminal)
        self.transcript = ""

    def paste(self, commands: str, shown: str = "") -> str:
        """The output, once the commands have returned and the lines that the page shows have appeared."""
        assert self._bash.stdin is not None
        self._bash.stdin.write(f"{commands}\necho '[returned]'\n".encode())
        return self._read(lambda output: "[returned]" in output and shows(output, shown))

    def _read(self, complete: Callable[[str], bool]) -> str:
        written, until = b"", time.monotonic() + SOON
        while not complete(output := written.decode(errors="replace")):
            ready, _, _ = select.select([self._screen], [], [], max(0, until - time.monotonic()))
            assert ready, f"the page shows something else than:\n{output}"
            written += os.read(self._screen, 65536)
        self.transcript += output
        return output

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
        os.close(self._screen)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    shell.close()


@pytest.mark.slow
def test_the_page_can_be_followed_from_top_to_bottom(shell: Shell, tmp_path: Path) -> None:
    (script,) = code_blocks(PAGE, "py")
    (tmp_path / "shop.py").write_text(script, encoding="utf-8")
    # Blocks with their output, and the commands that stand in a sentence.
    install, *steps = re.findall(
        r"^```sh\n(.*?)^```\n(?:```text\n(.*?)^```)?|`((?:effectlog|cat|kill) [^`]+)`",
        PAGE,
        re.MULTILINE | re.DOTALL,
    )
    assert "pip install" in install[0]
    assert sum(bool(shown) for _, shown, _ in steps) == PAGE.count("```text")

    shell.paste("""trap 'echo "[status $?]"' ERR""")
    with httpx.Client(follow_redirects=True, trust_env=False) as browser:
        for block, shown, inline in steps:
            output = shell.paste(block or inline, shown)
            if address := re.search(r"open (http://127\.0\.0\.1:\d+)(\S+)\s", output):
                browser.base_url = httpx.URL(address[1])
                assert "Runs" in browser.get(address[2]).text
            if inline == "effectlog doubts":
                assert "charge:A-3" in output
                assert "charge:A-3" in browser.get("/").text
    shell.paste("wait")  # The page has stopped the worker and the web page.

    assert re.findall(r"\[status (\d+)\]", shell.transcript) == [str(128 + signal.SIGKILL)] * 2
    assert (tmp_path / "bank.txt").read_text().splitlines() == [f"ch_A-{n}: 1999 cents" for n in (1, 2, 3)]
