"""Danger: gevent or eventlet has replaced this process's threads or what they wait with, and opening a log
waits for ever."""

from __future__ import annotations

import socketserver
import subprocess
import sys
import threading
from pathlib import Path
from types import ModuleType

import pytest

from effectlog import ConfigurationError, EffectLog

# What they patch, the tests of this process need; gevent is tried in a process of its own.
PATCHERS = {
    "gevent": ("gevent.monkey", "is_module_patched"),
    "eventlet": ("eventlet.patcher", "is_monkey_patched"),
}


def pretend(monkeypatch: pytest.MonkeyPatch, patcher: str, *, patched: bool) -> None:
    module, look_up_arguments = PATCHERS[patcher]
    stand_in = ModuleType(module)
    setattr(stand_in, look_up_arguments, lambda what: patched and what.startswith("thread"))
    monkeypatch.setitem(sys.modules, module, stand_in)


@pytest.mark.parametrize("patcher", PATCHERS)
async def test_a_log_is_not_opened_there(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, patcher: str
) -> None:
    pretend(monkeypatch, patcher, patched=True)
    with pytest.raises(ConfigurationError, match=f"{patcher} has patched .* without monkey patching"):
        async with EffectLog(tmp_path / "log.db"):
            pass
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("patcher", PATCHERS)
def test_that_they_are_imported_is_no_reason(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, patcher: str
) -> None:
    pretend(monkeypatch, patcher, patched=False)
    with EffectLog(tmp_path / "log.db") as log:
        assert log.sync.list_runs() == []


OPENING = """
import sys
from gevent import monkey
{patch}
from effectlog import ConfigurationError, EffectLog
try:
    with EffectLog(sys.argv[1], check_store=False) as log:
        print(len(log.sync.list_runs()))
except ConfigurationError as error:
    print(error)
"""

# Older Pythons have imported selectors by then, so it is loaded once more.
SELECT_BEFORE_SELECTORS = """
monkey.patch_select()
import importlib, selectors
importlib.reload(selectors)
"""


@pytest.mark.parametrize(
    ("patch", "said"),
    [
        ("monkey.patch_all()", "gevent has patched this process's threading, queue, selectors, "),
        ("monkey.patch_all(thread=False)", "gevent has patched this process's queue, selectors, "),
        ("monkey.patch_queue()", "gevent has patched this process's queue, "),
        ("import selectors; monkey.patch_select()", "0"),
        (SELECT_BEFORE_SELECTORS, "gevent has patched this process's select, "),
        ("monkey.patch_time()", "0"),
        ("", "0"),
    ],
)
def test_gevent_is_refused_where_a_thread_would_wait_for_ever(tmp_path: Path, patch: str, said: str) -> None:
    assert run(OPENING.format(patch=patch), str(tmp_path / "log.db")).startswith(said)


WORKING = """
import asyncio, signal, socket, sys
from gevent import monkey
monkey.patch_socket()
monkey.patch_ssl()
from effectlog import EffectLog, blocking, durable_task, effect, sleep

@effect(key="get:{port}")
def get(port: int) -> str:
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        return connection.recv(10).decode()

@effect(key="read:{port}")
async def read(port: int) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    said = await reader.read()
    writer.close()
    return said.decode()

@durable_task
def blocks(port: int) -> str:
    blocking.sleep("nap", 0.01)
    return get(port)

@durable_task
async def awaits(port: int) -> list[str]:
    await sleep("nap", 1.1)  # Parked, and woken.
    return [get(port), await read(port)]

async def is_live(port: int) -> bool:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await asyncio.sleep(0.05)  # The door waits for the question.
    writer.write(b"GET /live HTTP/1.0\\r\\n\\r\\n")
    said = await reader.read()
    writer.close()
    return said.startswith(b"HTTP/1.0 200")

async def main(port: int, health: int) -> None:
    async with EffectLog(sys.argv[1]) as log:
        serving = asyncio.create_task(log.worker().serve(health=f"127.0.0.1:{health}"))
        runs = [await log.enqueue(task, port) for task in (blocks, awaits) for _ in range(5)]
        assert [await run.result(timeout=20) for run in runs] == ["hello"] * 5 + [["hello"] * 2] * 5
        assert await is_live(health)
        signal.raise_signal(signal.SIGTERM)
        await serving

with EffectLog(sys.argv[1]) as log:
    assert log.sync.run(blocks, int(sys.argv[2])) == "hello"
with socket.create_server(("127.0.0.1", 0)) as free:
    health = free.getsockname()[1]
asyncio.run(main(int(sys.argv[2]), health))
print("works")
"""


class Greets(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(b"hello")


@pytest.mark.slow
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_a_process_with_patched_sockets_works(
    request: pytest.FixtureRequest, tmp_path: Path, store: str
) -> None:
    url = str(tmp_path / "log.db") if store == "sqlite" else request.getfixturevalue("postgres_database")
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Greets) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            assert run(WORKING, url, str(server.server_address[1])) == "works\n"
        finally:
            server.shutdown()


def run(program: str, *arguments: str) -> str:
    """What the program prints, in a process of its own."""
    asked = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(asked, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    return done.stdout
