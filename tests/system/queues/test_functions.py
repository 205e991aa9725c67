"""The page's handler on PostgreSQL, in processes that are frozen as a platform freezes them."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from subprocess import Popen

import psycopg
import pytest
from support.queue_shop import QueueShop, until

PLATFORM = """
import os, signal, sys
from function import handler
for order in sys.argv[1:]:
    print("returned", order, handler({"id": order, "order": order}, None))
    os.kill(os.getpid(), signal.SIGSTOP)
"""
SESSIONS = "FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'effectlog%'"


@pytest.fixture
def server(shop: QueueShop, postgres_database: str) -> Iterator[psycopg.Connection]:
    shop.environment["EFFECTLOG_STORE"] = postgres_database
    with psycopg.connect(postgres_database, autocommit=True) as connection:
        yield connection


def frozen_after(shop: QueueShop, instance: Popen[bytes]) -> None:
    """Wait until the instance has returned from an invocation and is suspended."""
    assert os.WIFSTOPPED(os.waitpid(instance.pid, os.WUNTRACED)[1]), shop.output()


def sessions(server: psycopg.Connection) -> int:
    return len(server.execute(f"SELECT {SESSIONS}").fetchall())


def test_a_frozen_instance_has_no_connections_and_works_again(
    shop: QueueShop, server: psycopg.Connection
) -> None:
    shop.edit(
        "shop.py",
        'os.environ.get("EFFECTLOG_STORE", "shop.db")',
        'PostgresStore(os.environ["EFFECTLOG_STORE"], pool_size=1)',
    )
    shop.edit("shop.py", "import time\n", "import time\nfrom effectlog.store.postgres import PostgresStore\n")
    shop.shut_gate("a")
    instance = shop.start("-c", PLATFORM, "a", "a")
    shop.at_gate("a")
    assert 1 <= sessions(server) <= 3
    shop.open_gate("a")
    for _ in range(2):
        frozen_after(shop, instance)
        until(lambda: sessions(server) == 0)
        instance.send_signal(signal.SIGCONT)
    (receipt,) = shop.requests("charge a")
    assert shop.output().count(f"returned a {receipt}") == 2


def test_a_log_that_stays_open_reconnects_after_the_thaw(shop: QueueShop, server: psycopg.Connection) -> None:
    shop.edit("function.py", "with log:", "if log.sync.open():")
    instance = shop.start("-c", PLATFORM, "a", "b")
    frozen_after(shop, instance)
    assert 1 <= len(server.execute(f"SELECT pg_terminate_backend(pid) {SESSIONS}").fetchall()) <= 7
    instance.send_signal(signal.SIGCONT)
    frozen_after(shop, instance)
    (receipt,) = shop.requests("charge b")
    assert f"returned b {receipt}" in shop.output()


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.usefixtures("server")
def test_a_run_that_is_frozen_halfway_is_taken_over_when_its_lease_expires(shop: QueueShop) -> None:
    shop.edit("shop.py", '"shop.db"))', '"shop.db"), lease=2)')
    shop.shut_gate("a")
    first = shop.start("-c", PLATFORM, "a")
    shop.at_gate("a")
    first.send_signal(signal.SIGSTOP)
    frozen_after(shop, first)
    frozen_after(shop, shop.start("-c", PLATFORM, "a"))
    shop.open_gate("a")
    first.send_signal(signal.SIGCONT)
    frozen_after(shop, first)
    receipt = shop.requests("charge a")[0]
    assert shop.output().count(f"returned a {receipt}") == 2
    shop.check_resumed("a", "a", receipt)
