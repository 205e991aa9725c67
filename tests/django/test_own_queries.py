"""Danger: on SQLite, installing the app fails or stalls a query that has nothing to do with effectlog."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from effectlog import EffectLog

PROJECT = """
import django, sys, warnings
from django.conf import settings
from django.core import mail
from django.db import connection, transaction

ours = "effectlog.django.outbox.EmailBackend"
chosen = {{"MAILERS": {{"default": {{"BACKEND": ours}}}}}} if django.VERSION >= (6, 1) else {{"EMAIL_BACKEND": ours}}
settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": {name!r}}}}},
    EFFECTLOG={{"EMAIL_BACKEND": "django.core.mail.backends.console.EmailBackend"}} | {options!r},
    **chosen,
)
django.setup()

def read():
    assert connection.cursor().execute("SELECT count(*) FROM orders").fetchall() == [(3,)]

def send():
    mail.send_mail("Hello", "", "shop@example.com", ["ann@example.com"])
"""
READS = "read()\nwith transaction.atomic(): read()\n"


@pytest.fixture
def database(tmp_path: Path) -> Path:
    with closing(sqlite3.connect(file := tmp_path / "db.sqlite3")) as made:
        made.executescript("CREATE TABLE orders (id); INSERT INTO orders VALUES (1), (2), (3)")
    return file


def run(database: Path, code: str, *, first: str = "", name: str = "db.sqlite3", **options: object) -> str:
    program = first + PROJECT.format(name=name, options=options) + code
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=database.parent, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize("is_a_store", [True, False])
def test_a_read_beside_a_long_write_does_not_open_the_log(database: Path, is_a_store: bool) -> None:
    if is_a_store:
        run(database, "read()")
    with closing(sqlite3.connect(database)) as other:
        other.execute("INSERT INTO orders VALUES (4)")
        assert run(database, "read(); assert not sys.modules['effectlog.django.project'].logs") == ""


@pytest.mark.slow
def test_a_transaction_that_only_reads_outlasts_a_long_write(database: Path) -> None:
    run(database, "read()")
    with closing(sqlite3.connect(database)) as other:
        other.execute("INSERT INTO orders VALUES (4)")
        assert run(database, READS) == ""


def test_under_gevent_queries_work_and_mail_is_sent_at_once(database: Path) -> None:
    pytest.importorskip("gevent")
    output = run(database, f"{READS}send()", first="from gevent import monkey; monkey.patch_all()")
    assert ("Subject: Hello" in output, "gevent has patched" in output) == (True, True)


@pytest.mark.parametrize("name", ["db.sqlite3", "file:db.sqlite3?mode=ro"])
def test_a_read_only_database_can_be_read_and_stays_as_it_is(database: Path, name: str) -> None:
    before = database.read_bytes()
    database.chmod(0o444)
    assert run(database, READS, name=name) == ""
    assert ([*database.parent.iterdir()], database.read_bytes()) == ([database], before)


@pytest.mark.parametrize("wrong", [{"STOR": "runs.db"}, {"OPTIONS": {"leese": 5}}])
def test_a_wrong_setting_fails_only_the_use_of_effectlog(database: Path, wrong: dict[str, object]) -> None:
    use = "import pytest, effectlog.django\nwith pytest.raises(Exception, match='STOR|leese'): "
    run(database, f"settings.EFFECTLOG = {wrong}\n{READS}{use}effectlog.django.get_log()")


FIRST_MAILS = {
    "atomic": "with transaction.atomic(): connection.cursor().execute('DELETE FROM orders'); send()",
    "manual": "transaction.set_autocommit(False); connection.cursor().execute('DELETE FROM orders'); send()\n"
    "transaction.commit()",
    "cursor": "rows = connection.cursor().execute('SELECT * FROM orders'); rows.fetchone(); send()",
}


@pytest.mark.parametrize("is_a_store", [True, False])
@pytest.mark.parametrize("place", FIRST_MAILS)
def test_a_first_mail_beside_a_lock_is_stored(database: Path, place: str, is_a_store: bool) -> None:
    if is_a_store:
        run(database, "read()")
    assert "Subject:" not in run(database, FIRST_MAILS[place])
    with EffectLog(database) as log:
        assert len(log.sync.list_runs()) == 1
