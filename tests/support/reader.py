"""Follows a page of the manual as its reader does: in one terminal and one folder, from top to bottom.

The reader saves each block that begins with a comment such as ``# shop.py``. In a ``console`` block, the
reader types each command after ``$``, and must get the lines beneath it and no others.
"""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from support import ROOT

SOON = 30.0
VARYING = (
    r"\b[0-9a-f]{32}\b|\b[0-9a-f]{8}(-[0-9a-f-]{27})?\b|\b\d[\d.]* m?s\b|\b\d+ min( \d+ s)?\b"
    r"|\d{4}-\d\d-\d\d \d\d:[\d:,]+( UTC)?|(?<=127\.0\.0\.1:)\d+"
)
"""Ids, ages, times and ports."""

_RETURNED = "[returned]"
_STEP = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_PORT = r"\b80[0-2]\d\b"


def steady_lines(text: str) -> list[str]:
    """The lines without what varies, and with single spaces."""
    return [" ".join(re.sub(VARYING, "X", line).split()) for line in text.splitlines() if line.strip()]


def is_shown(output: str, shown: str) -> bool:
    """Whether the page shows exactly this output. An ellipsis stands for text, or if alone for lines."""
    patterns = (
        r"(?:.*\n)*" if line == "…" else re.escape(line).replace("…", ".*") + "\n"
        for line in steady_lines(shown)
    )
    return bool(re.fullmatch("".join(patterns), "".join(f"{line}\n" for line in steady_lines(output))))


def _on_screen(written: bytes) -> str:
    """What stays visible: no colours, no overwritten text, and a kill as an interactive shell reports it."""
    text = re.sub(r"\x1b\[[\d;?]*[A-Za-z]", "", written.decode(errors="replace")).replace("\r\n", "\n")
    text = re.sub(r"(?m)^.*\r", "", text)
    return re.sub(r"(?m)^bash: line \d+: +\d+ Killed.*", "Killed", text)


class Shell:
    """One bash for a whole page. Its commands have a terminal, where ``effectlog`` shortens ids."""

    def __init__(self, folder: Path) -> None:
        import termios

        self._screen, terminal = os.openpty()
        termios.tcsetwinsize(terminal, (40, 110))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._bash = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env={"PATH": path, "PYTHONUTF8": "1", "EFFECTLOG_UI_PORT": "0"},
            stdin=subprocess.PIPE,
            stdout=terminal,
            stderr=terminal,
            bufsize=0,
            start_new_session=True,
        )
        os.close(terminal)
        self.transcript = ""

    def enter(self, commands: str, complete: Callable[[str], bool] = lambda _: True) -> str:
        """The output, once the commands have returned and it is complete, or else after a minute."""
        assert self._bash.stdin is not None
        self._bash.stdin.write(f"{{ {commands}\n}} <&2; printf '{_RETURNED}'\n".encode())
        written, output, until = b"", "", time.monotonic() + 2 * SOON
        while not ((returned := _RETURNED.encode() in written) and complete(output)):
            if not select.select([self._screen], [], [], max(0, until - time.monotonic()))[0]:
                assert returned, f"{commands!r} doesn't return, and has printed:\n{output}"
                break
            written += os.read(self._screen, 65536)
            output = _on_screen(written.replace(_RETURNED.encode(), b""))
        self.transcript += output
        return output

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
        os.close(self._screen)


def _with_free_ports(page: str) -> str:
    """Tests run side by side, so each gets other ports than 8000 to 8029."""
    with ExitStack() as taken:
        free = {
            port: taken.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for port in {*re.findall(_PORT, page)}
        }
    return re.sub(_PORT, lambda port: str(free[port[0]]), page)


def surprises(page: str, folder: Path, act: Callable[[str], None] | None = None) -> Iterator[str]:
    """Follow the page, and yield each command that prints something else than the page shows.

    ``act`` gets the prose before each block, and does what it says. The terminal must show a ``text`` block.
    """
    page = _with_free_ports(page).replace("/path/to/effectlog", str(ROOT))
    with closing(Shell(folder)) as shell:
        for prose, language, block in re.findall(r"(?ms)(.*?)^```(\w+)\n(.*?)^```", page):
            if act:
                act(prose)
            if name := re.match(r"# ([\w/]+\.\w+)\n", block):
                (folder / name[1]).parent.mkdir(parents=True, exist_ok=True)
                (folder / name[1]).write_text(block, encoding="utf-8")
            elif language == "console":
                assert block.startswith("$ "), block
                for command, shown in _STEP.findall(block):
                    if not is_shown(output := _typed(shell, command, shown), shown):
                        yield f"$ {command}\n{output}\nbut the page shows:\n{shown}"
            elif language == "text" and act:
                output = shell.enter("true", partial(is_shown, shown=block))
                if not is_shown(output, block):
                    yield f"{prose}\n{output}\nbut the page shows:\n{block}"


def _typed(shell: Shell, command: str, shown: str) -> str:
    """A reader waits for the shown lines of a program in the background, also after a request to it."""
    waits = command.endswith("&") or command.startswith("curl ")
    return shell.enter(command, lambda output: not waits or is_shown(output, shown))
