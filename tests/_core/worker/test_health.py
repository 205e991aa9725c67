"""The health door tells a worker that must be ended from one whose store or user code is in trouble."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import health_app
import pytest
from support import APPS
from support.polling import eventually_sync
from support.postgres_server import Server, free_port
from support.terminal import Terminal

from effectlog import ConfigurationError, EffectLog
from effectlog._core.worker import health_endpoint
from effectlog._core.worker.health_endpoint import Health, HealthEndpoint

SOON = 20.0


@dataclass(frozen=True)
class Probes:
    """What a supervisor does."""

    port: int

    def get(self, path: str, timeout: float = 5.0) -> tuple[int, str]:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(f"http://127.0.0.1:{self.port}{path}", timeout=timeout) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def live(self) -> int:
        return self.get("/live", timeout=1.0)[0]  # As long as the kubelet waits.

    def ready(self) -> int:
        return self.get("/ready", timeout=1.0)[0]

    def until_ready_is(self, status: int) -> None:
        """Wait for it, and see at each look that the worker counts as live."""

        def has_status(ready: int) -> bool:
            assert self.live() == 200
            return ready == status

        eventually_sync(self.ready, has_status, timeout=SOON, interval=0.05)


@pytest.fixture
def terminal(tmp_path: Path) -> Terminal:
    shutil.copy(APPS / "health_app.py", tmp_path / "health_app.py")
    return Terminal(tmp_path)


@contextlib.contextmanager
def served(terminal: Terminal, lease: float = 1.0) -> Iterator[tuple[subprocess.Popen[str], Probes]]:
    port = free_port()
    options = ("--health", f"127.0.0.1:{port}", "--lease", str(lease), "--log-level", "error")
    with terminal.worker(*options, module="health_app") as process:
        yield process, Probes(port)


async def _begin(log: EffectLog, task: Any, begun: Path, *arguments: Any) -> None:
    await log.enqueue(task, str(begun), *arguments)
    while not begun.exists():
        await log.list_runs()


def test_a_store_that_others_lock_keeps_work_away_and_kills_nobody(terminal: Terminal) -> None:
    with served(terminal) as (_, probes):
        probes.until_ready_is(200)
        other = sqlite3.connect(terminal.store, isolation_level=None)
        other.execute("BEGIN IMMEDIATE")
        probes.until_ready_is(503)
        assert "the store has not answered for" in probes.get("/ready")[1]
        other.execute("ROLLBACK")
        other.close()
        probes.until_ready_is(200)


@pytest.mark.postgres
@pytest.mark.slow
def test_a_worker_is_not_ready_while_its_server_is_down(tmp_path: Path) -> None:
    shutil.copy(APPS / "health_app.py", tmp_path / "health_app.py")
    server = Server().start()
    try:
        with served(Terminal(tmp_path, server.url)) as (_, probes):
            probes.until_ready_is(200)
            server.stop(how=signal.SIGQUIT)
            probes.until_ready_is(503)
            server.start()
            probes.until_ready_is(200)
    finally:
        server.stop(how=signal.SIGQUIT)


async def test_user_code_that_blocks_the_loop_is_waited_for_by_neither(terminal: Terminal) -> None:
    with served(terminal, lease=0.6) as (_, probes):
        async with terminal.log() as log:
            await _begin(log, health_app.blocks, terminal.folder / "begun", 2.5)
        until = time.monotonic() + 2.0
        while time.monotonic() < until:
            assert (probes.live(), probes.ready()) == (200, 200)


async def test_a_worker_that_drains_is_live_and_not_ready(terminal: Terminal) -> None:
    with served(terminal) as (process, probes):
        async with terminal.log() as log:
            await _begin(log, health_app.waits_for, terminal.folder / "begun", str(terminal.folder / "go on"))
        probes.until_ready_is(200)
        process.send_signal(signal.SIGTERM)
        probes.until_ready_is(503)
        (terminal.folder / "go on").touch()
        assert process.wait(SOON) == 0


def test_a_process_that_was_stopped_is_well_as_soon_as_it_goes_on(terminal: Terminal) -> None:
    with served(terminal, lease=0.5) as (process, probes):
        probes.until_ready_is(200)
        process.send_signal(signal.SIGSTOP)
        with pytest.raises(OSError, match="timed out"):
            probes.live()
        process.send_signal(signal.SIGCONT)
        assert probes.live() == 200
        probes.until_ready_is(200)


async def test_an_engine_that_hangs_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_endpoint, "PATIENCE", SOON)  # A busy machine is slow to wake the engine.
    go_on = threading.Event()

    async def hang() -> None:
        go_on.wait(SOON)

    async with EffectLog(tmp_path / "hangs.db", lease=0.3) as log:
        engine = log.run_service.engine
        health = Health(log._runtime, "nobody", lambda: True)
        assert health.not_live() == ""
        hanging = engine.call(hang())
        with monkeypatch.context() as impatient:
            impatient.setattr(health_endpoint, "PATIENCE", 0.05)
            while not (found := health.not_live()):
                assert not hanging.done()
        go_on.set()
        assert "has not turned" in found
        hanging.result(SOON)
        assert health.not_live() == ""


async def test_an_answer_counts_before_its_time_is_noted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A future wakes whoever waits for it before it calls its callbacks."""
    monkeypatch.setattr(health_endpoint, "PATIENCE", SOON)
    monkeypatch.setattr(health_endpoint.SharedRead, "_note", lambda *_: None)
    async with EffectLog(tmp_path / "runs.db") as log:
        assert Health(log._runtime, "nobody", lambda: True).not_ready() == ""


@pytest.fixture
def door(tmp_path: Path) -> Iterator[Probes]:
    """The door of a worker that is well, in this process."""
    with EffectLog(tmp_path / "door.db") as log:
        port = free_port()
        with HealthEndpoint(f"127.0.0.1:{port}", Health(log._runtime, "nobody", lambda: True)):
            yield Probes(port)


def test_a_crowd_of_silent_callers_takes_few_threads_and_keeps_no_probe_out(door: Probes) -> None:
    before = threading.active_count()
    with contextlib.ExitStack() as crowd:
        for _ in range(110):
            caller = crowd.enter_context(socket.create_connection(("127.0.0.1", door.port)))
            caller.sendall(b"GET /live HTTP/1.1\r\nHost:")
        assert door.get("/live")[0] == 200
        # Sixteen, and those that were just hung up on.
        assert threading.active_count() - before <= 32
        assert door.get("/ready")[0] == 200


def test_a_request_that_comes_in_drops_is_not_waited_for(
    door: Probes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_endpoint, "IN_TIME", 0.3)
    began = time.monotonic()
    with (
        socket.create_connection(("127.0.0.1", door.port), timeout=SOON) as caller,
        pytest.raises(ConnectionError),
    ):
        while time.monotonic() - began < SOON:
            caller.sendall(b"GET"[:1])
            time.sleep(0.05)
    assert time.monotonic() - began < SOON / 2


async def test_a_child_that_outlives_the_worker_does_not_keep_its_port(terminal: Terminal) -> None:
    with served(terminal) as (process, probes):
        async with terminal.log() as log:
            child = await (await log.enqueue(health_app.leaves_a_child, 60.0)).result(SOON)
            process.kill()
            process.wait()
        try:
            HealthEndpoint(f"127.0.0.1:{probes.port}", None).close()  # type: ignore[arg-type]
        finally:
            os.kill(child, signal.SIGKILL)


@pytest.mark.parametrize("address", ["8081", "localhost", ":8081", "127.0.0.1:http", "127.0.0.1:99999"])
def test_what_is_no_address_is_refused(address: str) -> None:
    with pytest.raises(ConfigurationError, match="health="):
        HealthEndpoint(address, None)  # type: ignore[arg-type]


def test_a_port_that_is_taken_is_one_line(terminal: Terminal) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        done = terminal("worker", "health_app", "--health", address)
    assert done.code == 1
    assert done.err.splitlines()[-1] == (
        f"effectlog: health='{address}': nothing can listen there: Address already in use"
    )
