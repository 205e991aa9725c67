"""A reader who builds the guide's web application, kills it and starts it again, has each order once."""

from __future__ import annotations

import json
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from support.terminal import Terminal

ROOT = Path(__file__).parents[2]

GUIDE = (ROOT / "docs" / "runs.md").read_text(encoding="utf-8")
SOON = 30.0


class Shop:
    """The page's own code, behind a real server."""

    def __init__(self, folder: Path) -> None:
        (code,) = re.findall(
            r"^```python\n((?:(?!^```).)*?FastAPI\(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE
        )
        (folder / "shop.py").write_text(code)
        self.socket = socket.create_server(
            ("127.0.0.1", 0)
        )  # Over all restarts, so that nobody takes its port.
        self._folder = folder
        self.terminal = Terminal(folder, str(folder / "shop.db"))
        self.server = self.start()

    def start(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "uvicorn", "shop:app", "--fd", str(self.socket.fileno())]
        self.server = subprocess.Popen(
            [*command, "--log-level", "warning"], cwd=self._folder, pass_fds=[self.socket.fileno()]
        )
        return self.server

    def order(self, name: str) -> str:
        with closing(HTTPConnection(*self.socket.getsockname(), timeout=SOON)) as connection:
            connection.request("POST", f"/orders/{name}")
            return str(json.loads(connection.getresponse().read())["run"])

    def states(self) -> dict[str, str]:
        return {run["id"]: run["state"] for run in self.terminal("runs", "--json").json}


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    shop.server.kill()
    shop.server.wait()
    shop.socket.close()


@pytest.mark.slow
def test_each_order_is_one_run_whatever_is_killed(shop: Shop) -> None:
    first = shop.order("A-1")
    second = shop.order("A-2")
    shop.server.send_signal(signal.SIGKILL)
    shop.server.wait()
    with shop.terminal.worker("--log", "shop:log", module="shop"):  # Beside the server, as the guide says.
        shop.start()
        assert shop.order("A-1") == first
        until = time.monotonic() + SOON
        while shop.states() != {first: "succeeded", second: "succeeded"}:
            assert time.monotonic() < until
    shop.server.send_signal(signal.SIGTERM)
    assert shop.server.wait(SOON) in (0, -signal.SIGTERM)
    assert shop.terminal("doctor").code == 0
