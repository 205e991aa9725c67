"""Danger: the outbox sends a mail directly although it is stored, so that a worker sends a second copy."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from support import APPS, with_support
from support.mail_server import mail_server, reserved_port

pytestmark = pytest.mark.slow


@dataclass
class Outcome:
    result: int | str
    """The view's count of mails, or the name of its error."""
    warned: str
    keys: list[str]
    """Those of the stored runs, which a worker has finished."""
    delivered: int


Send = Callable[..., Outcome]


@pytest.fixture
def send(postgres_database: str) -> Send:
    def send(place: str, *, lost: str, outage: str) -> Outcome:
        with reserved_port() as port, mail_server(port) as inboxes:
            words = [APPS / "django_outbox_commit.py", postgres_database, str(port), place, lost, outage]
            done = subprocess.run(
                [sys.executable, *words], env=with_support(), capture_output=True, text=True, check=False
            )
        assert done.returncode == 0, done.stderr
        return Outcome(**json.loads(done.stdout), delivered=len(inboxes.mails["ann@example.com"]))

    return send


@pytest.mark.parametrize(
    ("place", "lost"), [("autocommit", "answer"), ("autocommit", "message"), ("separate store", "answer")]
)
def test_a_mail_is_stored_once_if_the_server_comes_back(send: Send, place: str, lost: str) -> None:
    seen = send(place, lost=lost, outage="short")
    assert (seen.result, seen.warned, len(seen.keys), seen.delivered) == (1, "", 1, 1)


@pytest.mark.parametrize(
    ("place", "lost", "result", "stored"),
    [
        ("autocommit", "answer", "StoreError", 1),
        ("autocommit", "message", "StoreError", 0),
        ("separate store", "answer", 1, 1),  # Django only logs the error, because its rows are committed.
    ],
)
def test_a_mail_that_may_be_stored_is_not_sent_directly(
    send: Send, place: str, lost: str, result: int | str, stored: int
) -> None:
    seen = send(place, lost=lost, outage="long")
    assert (seen.result, len(seen.keys), seen.delivered) == (result, stored, stored)
    assert "may or may not be stored" in seen.warned
    assert all(f"effectlog runs --key '{key}'" in seen.warned for key in seen.keys)


@pytest.mark.parametrize(("lost", "stored"), [("answer", 1), ("message", 0)])
def test_a_mail_shares_the_outcome_of_djangos_unanswered_commit(send: Send, lost: str, stored: int) -> None:
    seen = send("atomic", lost=lost, outage="short")
    assert (seen.result, seen.warned) == ("OperationalError", "")
    assert (len(seen.keys), seen.delivered) == (stored, stored)


@pytest.mark.parametrize("place", ["autocommit", "atomic", "separate store"])
def test_a_mail_is_sent_at_once_if_the_store_is_already_down(send: Send, place: str) -> None:
    seen = send(place, lost="connection", outage="long")
    assert "sent at once" in seen.warned
    assert (seen.keys, seen.delivered) == ([], 1)
