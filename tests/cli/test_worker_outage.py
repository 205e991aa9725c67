"""Danger: a database is away for ten seconds, every worker ends five times, and systemd starts none again."""

from __future__ import annotations

import asyncio
import dataclasses
import re
import signal
import socket
import sqlite3
import urllib.error
import urllib.request
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from support.postgres_server import free_port
from support.proxy import Proxy


def asked(port: int, path: str) -> tuple[int, str]:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(f"http://127.0.0.1:{port}{path}", timeout=5) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.slow
async def test_it_waits_and_says_so_and_serves_once_the_store_is_back(terminal, postgres_database):
    port, door = free_port(), free_port()
    url = urlsplit(postgres_database)._replace(netloc=f"postgres@127.0.0.1:{port}").geturl()
    there = dataclasses.replace(terminal, url=url)
    process = there.start("worker", "shop_app", "--health", f"127.0.0.1:{door}")
    try:
        line = await asyncio.to_thread(process.stderr.readline)
        assert "the worker waits for its store" in line
        assert "can't be reached" in line
        assert await asyncio.to_thread(asked, door, "/live") == (200, "live\n")
        status, why = await asyncio.to_thread(asked, door, "/ready")
        assert status == 503
        assert "the store can't be reached" in why
        async with Proxy(postgres_database).running(port):
            assert "the store can be reached after" in await asyncio.to_thread(process.stderr.readline)
            assert " serves " in await asyncio.to_thread(process.stderr.readline)
            assert (await asyncio.to_thread(asked, door, "/ready"))[0] == 200
            process.send_signal(signal.SIGTERM)
            _, err = await asyncio.to_thread(process.communicate, timeout=20)
        assert (process.returncode, "Traceback" in err) == (0, False)
    finally:
        process.kill()
        process.communicate()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
def test_a_signal_ends_the_wait_for_a_host_that_says_nothing(terminal, number):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(20)
        there = dataclasses.replace(
            terminal, url=f"postgresql://postgres@127.0.0.1:{silent.getsockname()[1]}/x"
        )
        process = there.start("worker", "shop_app")
        connection, _ = silent.accept()  # It is opening its store now.
        with connection:
            process.send_signal(number)
            out, err = process.communicate(timeout=5)
            assert (out, err.replace("unrecognized win32 error code: 127", "")) == ("", "")  # Wine and libpq.
    assert process.returncode == 0


@pytest.mark.slow
def test_a_locked_file_is_waited_for(terminal):
    terminal.inside("migrate")
    with closing(sqlite3.connect(terminal.store, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        process = terminal.start("worker", "shop_app")
        assert "store locked by another connection" in process.stderr.readline()
        other.execute("ROLLBACK")
    assert re.search("the store can be (reached|used again) after", process.stderr.readline())
    assert " serves " in process.stderr.readline()
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=20)
    assert process.returncode == 0


def test_what_no_wait_can_mend_ends_it_at_once(terminal, postgres_database):
    urls = {
        "does not exist; create it first": str(terminal.folder / "missing" / "orders.db"),
        "check user, password and database": f"{postgres_database}_of_others",
    }
    for expected, url in urls.items():
        done = dataclasses.replace(terminal, url=url)("worker", "shop_app")
        assert done.code == 1
        assert done.err.count("\n") == 1
        assert expected in done.err
