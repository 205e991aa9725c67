"""A reader who follows the quickstart in a terminal sees what the page shows, and charges each card once."""

from __future__ import annotations

import os
import queue
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from support.manual import read_page
from support.platforms import WINDOWS, Process
from support.reader import SOON, Shell, steady_lines
from support.snippets import code_blocks

PAGE, ON_WINDOWS = read_page("quickstart.md").split("## On Windows")


def comparable(text: str) -> list[str]:
    """The lines without what varies. Log lines come last, because they race with what a task prints."""
    return sorted(steady_lines(text), key=lambda line: " effectlog: " in line)


def shows(output: str, shown: str) -> bool:
    """Whether the output has the page's lines in their order. An ellipsis stands for any text."""
    lines = iter(comparable(output))
    patterns = [re.escape(line).replace("…", ".*") for line in comparable(shown)]
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Bash(Shell):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.enter("""export PYTHONWARNINGS=error; trap 'echo "[status $?]"' ERR""")

    def paste(self, commands: str, shown: str = "") -> str:
        """The output, once the commands have returned and the lines that the page shows have appeared."""
        output = self.enter(commands, lambda output: shows(output, shown))
        assert shows(output, shown), f"the page shows something else than:\n{output}"
        return output


class WindowsShell:
    """Starts the page's programs as PowerShell would, because Wine has none. ``kill`` stands for Ctrl-C."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._variables = os.environ | {
            "PYTHONWARNINGS": "error",
            "PYTHONUNBUFFERED": "1",
            "EFFECTLOG_UI_PORT": "0",
        }
        self._lines: queue.Queue[str] = queue.Queue()
        self._windows: list[tuple[Process, threading.Thread]] = []
        self.transcript = ""

    def paste(self, commands: str, shown: str = "") -> str:
        for command in filter(None, re.split(r"; |\n", commands)):
            self._enter(command)
        output = ""
        while not (self._lines.empty() and shows(output, shown)):
            try:
                output += self._lines.get(timeout=SOON)
            except queue.Empty:
                pytest.fail(f"the page shows something else than:\n{output}")
        self.transcript += output
        return output

    def _enter(self, command: str) -> None:
        assert not re.search(r"^export | &$", command) or f"| `{command}` | `" in ON_WINDOWS
        match shlex.split(command):
            case ["export", setting]:
                self._variables.update([setting.split("=")])
            case ["cat", name]:
                self._lines.put((self._folder / name).read_text())
            case ["kill", *_]:
                for process, _ in self._windows:
                    process.send_signal(signal.SIGINT)
            case ["wait"]:
                for window in self._windows:
                    self._wait(*window)
            case [*words, "&"]:
                self._windows.append(self._start(*words))
            case words:
                self._wait(*self._start(*words))

    def _start(self, program: str, *arguments: str) -> tuple[Process, threading.Thread]:
        command = [sys.executable, *{"python": [], "effectlog": ["-m", "effectlog"]}[program], *arguments]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = Process(command, cwd=self._folder, env=self._variables, **options)
        reader = threading.Thread(target=lambda: list(map(self._lines.put, process.stdout)))
        reader.start()
        return process, reader

    def _wait(self, process: Process, reader: threading.Thread) -> None:
        if status := process.wait(SOON):
            self.transcript += f"[status {status}]"
        reader.join()
        process.stdout.close()

    def close(self) -> None:
        for process, reader in self._windows:
            process.kill()
            self._wait(process, reader)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Bash | WindowsShell]:
    shell = (WindowsShell if WINDOWS else Bash)(tmp_path)
    yield shell
    shell.close()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_page_can_be_followed_from_top_to_bottom(shell: Bash, tmp_path: Path) -> None:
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

    assert re.findall(r"\[status (\d+)\]", shell.transcript) == [str(9 if WINDOWS else 128 + 9)] * 2
    assert (tmp_path / "bank.txt").read_text().splitlines() == [f"ch_A-{n}: 1999 cents" for n in (1, 2, 3)]
