"""Danger: an operator can't read a store on a read-only mount, or sees it without its WAL's commits."""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import httpx
import pytest
from support import APPS
from support.released_stores import FOLDER, restored
from support.terminal import Done, Terminal

from effectlog import EffectLog, durable_task
from effectlog.store.sqlite import database_file

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has setpriv")

COMMANDS = """
import json, sys
from click.testing import CliRunner
from effectlog.cli.main import command_line

runner = CliRunner()
runner.mix_stderr = False  # click 8.1 does otherwise.
for line in sys.stdin:
    done = runner.invoke(command_line, json.loads(line))
    print(json.dumps([done.exit_code, done.stdout, done.stderr]), flush=True)
"""
UNPRIVILEGED = (
    ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
    if sys.platform == "linux" and not os.geteuid()
    else []
)


@durable_task(name="read_only.pay", key="order:{order}")
def pay(order: str) -> str:
    return order


@pytest.fixture(scope="module")
def reader() -> Iterator[subprocess.Popen[str]]:
    """A process that file permissions bind, also if the tests run as root."""
    command, pipe = [*UNPRIVILEGED, sys.executable, "-c", COMMANDS], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=APPS) as process:
        yield process


@pytest.fixture
def store(tmp_path: Path) -> Path:
    (tmp_path / "mount").mkdir()
    with EffectLog(path := tmp_path / "mount" / "orders.db") as log:
        log.sync.enqueue(pay, "A-1")
    return path


@pytest.fixture
def typed(reader, store):
    def run(*arguments: str) -> Done:
        print(json.dumps([*arguments, "--store", str(store)]), file=reader.stdin, flush=True)
        return Done(*json.loads(reader.stdout.readline()))

    return run


@contextmanager
def read_only(store: Path, *, files: bool = True, folder: bool = True) -> Iterator[None]:
    """Also assert that the block creates and changes no file."""

    def listing() -> dict[str, tuple[int, int]]:
        return {file.name: (file.stat().st_size, file.stat().st_mtime_ns) for file in store.parent.iterdir()}

    modes = {one: one.stat().st_mode for one in [*store.parent.iterdir()] * files + [store.parent] * folder}
    before = listing()
    for place, mode in modes.items():
        place.chmod(mode & 0o555)
    try:
        yield
        assert listing() == before
    finally:
        for place, mode in modes.items():
            place.chmod(mode)


def keys(done: Done) -> list[str]:
    assert done.code == 0, done.err
    return sorted(run["idempotency_key"] for run in done.json)


@pytest.mark.parametrize(("files", "folder"), [(True, True), (True, False), (False, True)])
def test_each_reading_command_reads_a_closed_store(typed, store, tmp_path, files, folder):
    with read_only(store, files=files, folder=folder):
        assert keys(typed("runs", "--json")) == ["order:A-1"]
        for command in (
            "doubts",
            "questions",
            "limits",
            "schedules",
            "show --key order:A-1 --module shop_app",
        ):
            assert (done := typed(*command.split())).code == 0, done
        for command in ("doctor", "doctor --since 1d"):
            assert "pending 1" in (done := typed(*command.split())).out, done
        assert "compared" in typed("doctor", "--module", "shop_app").out
        assert typed("backup", str(tmp_path / "copy.db")).code == 0
    assert keys(Terminal(tmp_path).inside("runs", "--json", "--store", str(tmp_path / "copy.db")))


def test_reconcile_shows_its_plan(typed, store, tmp_path):
    (export := tmp_path / "export.csv").write_text("id\n1\n")
    with read_only(store):
        done = typed(
            *["reconcile", "--effect", "charge", "--id-column", "id", "--any-status", "--by", "me", "--csv"],
            str(export),
        )
    assert "read-only" not in done.err
    assert "nothing is in doubt" in done.out + done.err


@pytest.mark.slow
def test_the_read_only_dashboard_follows_a_writer_that_starts_later(store):
    command = [*UNPRIVILEGED, sys.executable, "-m", "effectlog", "ui", "--read-only", "--port", "0"]
    with ExitStack() as stack:
        with read_only(store, files=False):
            ui = stack.enter_context(
                subprocess.Popen([*command, "--store", store], stdout=subprocess.PIPE, text=True)
            )
            stack.callback(ui.terminate)
            address = ui.stdout.readline().removeprefix("open ").strip()
            assert address, "the dashboard did not start"
            browser = stack.enter_context(httpx.Client(follow_redirects=True, trust_env=False, timeout=30))
            assert browser.get(address).status_code == 200
            runs = httpx.URL(address).join("/runs")
            assert "order:A-1" in browser.get(runs).text
        with EffectLog(store) as log:
            log.sync.enqueue(pay, "A-2")
            assert "order:A-2" in browser.get(runs).text


def test_a_writing_command_is_refused_with_the_cause(typed, store):
    with read_only(store):
        for command in ("cancel --key order:A-1", "purge --older-than 1d", "migrate"):
            done = typed(*command.split())
            assert (done.code, f"{store.parent} is read-only; make it writable" in done.err) == (1, True), (
                done
            )


def test_the_commits_of_a_live_writer_are_read_and_copied(typed, store, tmp_path):
    with EffectLog(store) as log:
        log.sync.enqueue(pay, "A-2")
        with read_only(store):
            assert keys(typed("runs", "--json")) == ["order:A-1", "order:A-2"]
            assert typed("backup", str(tmp_path / "copy.db")).code == 0
    assert len(keys(Terminal(tmp_path).inside("runs", "--json", "--store", str(tmp_path / "copy.db")))) == 2


def test_the_wal_of_a_snapshot_is_read_with_its_index_and_never_skipped_without(typed, store, tmp_path):
    with EffectLog(store) as log:
        log.sync.enqueue(pay, "A-2")
        subprocess.run(["cp", "-r", store.parent, tmp_path / "snapshot"], check=True)
    shutil.copytree(tmp_path / "snapshot", store.parent, dirs_exist_ok=True)
    with read_only(store):
        assert keys(typed("runs", "--json")) == ["order:A-1", "order:A-2"]
    Path(f"{store}-shm").unlink()
    with read_only(store):
        for done in (typed("runs"), typed("backup", str(tmp_path / "copy.db"))):
            assert (done.code, "Copy the file and its -wal file" in done.err) == (1, True), done
    assert not (tmp_path / "copy.db").exists()
    shutil.copytree(store.parent, tmp_path / "writable")
    assert len(keys(Terminal(tmp_path / "writable").inside("runs", "--json"))) == 2


def test_an_earlier_schema_is_refused_and_its_backup_can_be_read(typed, store, tmp_path):
    store.unlink()
    Path(restored(FOLDER / "647e976" / "sqlite", store.parent)).rename(store)
    with read_only(store):
        assert "with 'effectlog backup FILE" in typed("runs").err
        assert typed("backup", str(tmp_path / "orders.db")).code == 0
    assert Terminal(tmp_path).inside("runs", "--json").json


@pytest.mark.parametrize("stays", [True, False])
def test_a_read_without_locks_is_repeated_if_a_writer_came_meanwhile(store, stays):
    counts = []

    def count(connection: sqlite3.Connection) -> int:
        counts.append(connection.execute("SELECT count(*) FROM effectlog_runs").fetchone()[0])
        if len(counts) == 1:
            log.sync.open().sync.enqueue(pay, "A-2")
            if not stays:
                log.sync.close()
        return counts[-1]

    with closing((log := EffectLog(store)).sync):
        assert (database_file.read_only(str(store), count), counts) == (2, [1, 2])
