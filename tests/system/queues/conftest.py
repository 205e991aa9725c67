"""Fixtures: a Redis server, and the application of docs/guides/task_queues.md in a folder of its own."""

from __future__ import annotations

import itertools
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.postgres_server import free_port, quiet
from support.queue_shop import QueueShop, until


@pytest.fixture(scope="session")
def redis_urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Iterator[str]]:
    """Unused databases. In a used one, a killed worker's dying child could still take a message."""
    if (program := shutil.which("redis-server")) is None:
        pytest.skip("needs Redis (apt-get install redis-server)")
    port = free_port()

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--databases", "1000"]
    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("redis"), **quiet()) as server:
        try:
            until(listens)
            yield (f"redis://127.0.0.1:{port}/{number}" for number in itertools.count())
        finally:
            server.kill()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[QueueShop]:
    """A shop on SQLite and without a broker. A test sets either in ``environment``."""
    with QueueShop(tmp_path) as made:
        yield made
