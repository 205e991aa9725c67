"""Danger: an item of the checklist names a loss that doesn't happen, or a cure that doesn't stop it."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import requests
from support import peers
from support.snippets import run_snippet

from effectlog import RunFailed, durable_task, effect
from effectlog.clients.failures import NOT_SENT


@pytest.mark.parametrize(("option", "charges"), [("", 1), ("AUTOINCREMENT", 2)])
def test_an_order_with_a_reused_id_is_never_charged(option: str, charges: int, effect_log) -> None:
    charged = []

    @durable_task(key="order:{order}", retry="caller")
    @effect(key="charge", in_doubt="hold", not_applied=NOT_SENT)
    def pay(order: int) -> None:
        charged.append(order)

    with closing(sqlite3.connect(":memory:")) as db:
        db.execute(f"CREATE TABLE orders (id INTEGER PRIMARY KEY {option})")
        for _ in range(2):
            pay(db.execute("INSERT INTO orders DEFAULT VALUES").lastrowid)
            db.execute("DELETE FROM orders")
    assert len(charged) == charges


APPLICATION = """
from effectlog import EffectLog, durable_task

@durable_task(name="{name}", key="order:{{order}}")
def {application}(order):
    print("{application}")

with EffectLog("shared.db"):
    {application}(1)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("name", "ran"), [("pay", ["shop"]), ("{}.pay", ["shop", "billing"])])
def test_applications_that_share_a_store_need_prefixes(name: str, ran: list[str], tmp_path) -> None:
    programs = [APPLICATION.format(name=name.format(one), application=one) for one in ("shop", "billing")]
    ends = [run_snippet(program, tmp_path) for program in programs]
    assert [end.returncode for end in ends] == [0, 0]
    assert "".join(end.stdout for end in ends).split() == ran


@pytest.mark.parametrize(("branch", "mails"), [("inside", 0), ("outside", 1)])
def test_a_dry_run_inside_the_task_uses_up_its_key(branch: str, mails: int, effect_log) -> None:
    sent = []

    @effect(key="mail", in_doubt="hold", not_applied=NOT_SENT)
    def mail() -> None:
        sent.append("mail")

    @durable_task(key="invoice", retry="caller")
    def send_invoice() -> None:
        if not dry_run:
            mail()

    for dry_run in (True, False):
        if branch == "inside" or not dry_run:
            send_invoice()
    assert len(sent) == mails


@pytest.fixture
def moved() -> Iterator[str]:
    """An address that answers a POST with 301, and a GET with 200."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response_only(301 if self.command == "POST" else 200)
            self.send_header("Location", "/new")
            self.end_headers()

        def do_GET(self) -> None:
            self.do_POST()

    with peers.in_thread(HTTPServer(("127.0.0.1", 0), Handler)) as server:
        yield f"http://127.0.0.1:{server.server_port}"


def test_only_a_client_that_follows_no_redirect_notices_a_moved_address(moved: str, effect_log) -> None:
    @durable_task(key="hook:{follow}", retry="caller")
    @effect(key="post", in_doubt="resend", not_applied=NOT_SENT)
    def announce(follow: bool) -> str:
        response = requests.post(moved, allow_redirects=follow, timeout=20)
        response.raise_for_status()  # It passes a 3xx.
        if response.is_redirect:
            raise LookupError(response.headers["Location"])
        return response.request.method

    assert announce(follow=True) == "GET"
    with pytest.raises(RunFailed, match="/new"):
        announce(follow=False)
