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
READS = "read()\nwith transaction.atomic(), transaction.atomic(): read()\n"
OPEN_CURSOR = "rows = connection.cursor().execute('SELECT * FROM orders'); rows.fetchone()"
ATOMIC_WRITE = "with transaction.atomic(): connection.cursor().execute('DELETE FROM orders')"
BUSY = "import sqlite3; other = sqlite3.connect('db.sqlite3'); other.execute('BEGIN IMMEDIATE')\n"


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
def test_reads_beside_a_long_write_do_not_wait_to_open_the_log(database: Path, is_a_store: bool) -> None:
    if is_a_store:
        run(database, "read()")
    with closing(sqlite3.connect(database)) as other:
        other.execute("INSERT INTO orders VALUES (4)")
        assert run(database, f"{READS}assert not sys.modules['effectlog.django.project'].logs") == ""


def test_a_write_beside_an_open_cursor_works_although_opening_writes_too(database: Path) -> None:
    run(database, "read()")
    subscriber = "import effectlog\n@effectlog.durable_task(on='paid')\ndef ship(order): ...\n"
    run(database, f"{subscriber}{OPEN_CURSOR}\n{ATOMIC_WRITE}")


def test_a_database_that_turns_off_wal_mode_needs_a_store_of_its_own(database: Path) -> None:
    code = "connection.settings_dict['OPTIONS']['init_command'] = 'PRAGMA journal_mode = DELETE'\n"
    code += "read(); send(); connection.close(); read()"
    assert "name another file in EFFECTLOG['STORE']" in run(database, code)
    assert "Subject:" not in run(database, code, STORE="runs.db")


def test_under_gevent_queries_work_and_mail_is_sent_at_once(database: Path) -> None:
    output = run(database, f"{READS}send()", first="from gevent import monkey; monkey.patch_all()")
    assert ("Subject: Hello" in output, "gevent has patched" in output) == (True, True)


@pytest.mark.parametrize("name", ["db.sqlite3", "file:db.sqlite3?mode=ro"])
def test_a_read_only_database_can_be_read_and_stays_as_it_is(database: Path, name: str) -> None:
    before = database.read_bytes()
    database.chmod(0o444)
    assert run(database, READS, name=name) == ""
    assert ([*database.parent.iterdir()], database.read_bytes()) == ([database], before)


@pytest.mark.parametrize(
    ("name", "store", "cause"),
    [("db.sqlite3", "None", "missing or hidden value"), ("file:db.sqlite3?cache=private", None, "file: URI")],
)
def test_a_setting_that_names_no_file_sends_no_mail_until_it_is_corrected(
    database: Path, name: str, store: str | None, cause: str
) -> None:
    code = (
        f"import pytest, effectlog\nwith pytest.raises(effectlog.ConfigurationError, match={cause!r}):\n"
        "    effectlog.durable_task(key='hello')(send)()\n"
        "settings.EFFECTLOG['STORE'] = 'runs.db'\n"
        "for _ in range(2): effectlog.durable_task(key='hello')(send)()"
    )
    assert run(database, code, name=name, STORE=store).count("Subject: Hello") == 1
    assert {file.name.partition("-")[0] for file in database.parent.iterdir()} == {"db.sqlite3", "runs.db"}


@pytest.mark.parametrize("wrong", [{"STOR": "runs.db"}, {"OPTIONS": {"leese": 5}}], ids=["key", "option"])
def test_a_wrong_setting_fails_only_the_use_of_effectlog(database: Path, wrong: dict[str, object]) -> None:
    use = "import pytest, effectlog.django\nwith pytest.raises(Exception, match='STOR|leese'): "
    run(database, f"settings.EFFECTLOG = {wrong}\n{READS}{use}effectlog.django.get_log()")


FIRST_MAILS = {
    "atomic": f"{ATOMIC_WRITE}; send()",
    "manual": "transaction.set_autocommit(False); connection.cursor().execute('DELETE FROM orders'); send()\n"
    "transaction.commit()",
    "cursor": f"{OPEN_CURSOR}; send()",
    "cursor, after a busy start": f"{BUSY}read(); other.close(); {OPEN_CURSOR}; send()",
    "atomic, in a busy start": f"{BUSY}with transaction.atomic():\n"
    "    other.close(); connection.cursor().execute('DELETE FROM orders'); send()",
}


@pytest.mark.gate_runs("*-True", "atomic-False")
@pytest.mark.parametrize("is_a_store", [True, False])
@pytest.mark.parametrize("place", FIRST_MAILS)
def test_a_first_mail_beside_a_lock_is_stored(database: Path, place: str, is_a_store: bool) -> None:
    if is_a_store:
        run(database, "read()")
    assert "Subject:" not in run(database, FIRST_MAILS[place])
    with EffectLog(database) as log:
        assert len(log.sync.list_runs()) == 1
