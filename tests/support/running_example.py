"""An example under real uvicorn, which a test can kill and start again at the same address."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import httpx

from support import ROOT


class RunningExample:
    """``arguments`` are uvicorn's. ``http`` sends its requests to ``path``."""

    def __init__(
        self, folder: Path, stack: ExitStack, arguments: list[str], variables: dict[str, str], path: str = ""
    ) -> None:
        self.folder, self._arguments = folder, arguments
        paths = os.pathsep.join(str(ROOT / name) for name in ("examples", "tests", "tests/apps"))
        self._variables = variables | {"PYTHONPATH": paths}
        # The socket outlives a kill, and queues requests until the next process has started.
        self._socket = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}"
        self.http = stack.enter_context(
            httpx.Client(base_url=self.url + path, timeout=100, headers={"Connection": "close"})
        )
        self.start()
        stack.callback(self.kill)

    def start(self) -> None:
        number = self._socket.fileno()
        with (self.folder / "output.txt").open("a") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "uvicorn", *self._arguments, f"--fd={number}"],
                cwd=self.folder,
                env=os.environ | self._variables,
                pass_fds=[number],
                stdout=output,
                stderr=output,
            )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()

    @property
    def output(self) -> str:
        return (self.folder / "output.txt").read_text(encoding="utf-8")
