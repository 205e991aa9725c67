"""The pages' applications under a real pytest, and what docs/guides/testing.md says of mocks."""

from __future__ import annotations

import asyncio
import os
import re
import select
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from support.manual import read_page, saved_files
from support.side_by_side import until
from support.snippets import code_blocks

from effectlog import EffectLog, Retry, RunHeld, current_attempt, durable_task, effect, operation_id

pytestmark = pytest.mark.slow


def save(page: str, folder: Path, store: str = '"shop.db"') -> None:
    text = read_page(page).replace('EffectLog("shop.db"', f"EffectLog({store}")
    for name, code in saved_files(text).items():
        (folder / name).write_text(code, encoding="utf-8")


def pytest_in(folder: Path, more: str, *options: str, passed: int = 0, **variables: str) -> str:
    (folder / "test_more.py").write_text(more, encoding="utf-8")
    plugin = ["-p", "effectlog.testing.plugin", f"--basetemp={folder / 'tmp'}"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-Werror", *plugin, *options],
        cwd=folder,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert not passed or f"\n{passed} passed in" in done.stdout, done.stdout + done.stderr
    return done.stdout


FASTAPI = """
import pytest
from effectlog import StoreClosed
from test_web import TestClient, app, client, log, order
from tasks import fulfil

def test_both_logs(client, effect_log):
    order(client)
    assert client.portal.call(fulfil, "B", 1) == "ch_B"
    assert len(effect_log.sync.list_runs()) == 2

def test_no_lifespan():
    with pytest.raises(StoreClosed, match="never opened"):
        order(TestClient(app))

def test_restart():
    for created in True, False:
        with TestClient(app) as client:
            assert client.post("/orders/A-42?cents=1").json() == {"created": created}

def test_clock(client, movable_clock):
    run = log.sync.enqueue(fulfil.with_options(delay=86_400), "A-42", 2)
    movable_clock.advance(86_400)
    assert run.result(timeout=20) == "ch_A-42"
"""


def test_fastapi_tests_in_reverse_order_never_connect_to_the_exported_url(tmp_path: Path) -> None:
    save("guides/fastapi.md", tmp_path, 'os.environ["EFFECTLOG_STORE"]')
    (tmp_path / "conftest.py").write_text("def pytest_collection_modifyitems(items): items.reverse()")
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"postgresql://shop@127.0.0.1:{server.getsockname()[1]}/shop"
        pytest_in(tmp_path, FASTAPI, passed=6, EFFECTLOG_STORE=url)
        assert not select.select([server], [], [], 0)[0]


BOTH_LOGS = """
from shop import app, log, welcome

def test_both_logs(effect_log):
    app.test_client().post("/users/ann")
    enqueued = effect_log.sync.list_runs()
    assert welcome("ann") == "from shop@example.com to ann"  # Only the application's log has the context.
    assert len(enqueued) == len(effect_log.sync.list_runs()) == 1
"""
FLASK = """
import sqlite3
from contextlib import closing
from effectlog import EffectLog
from effectlog.codec import JsonCodec

class Reversed:
    def encode(self, value): return JsonCodec().encode(value)[::-1]
    def decode(self, data, *rest): return JsonCodec().decode(data[::-1], *rest)

def test_codec(effectlog_store):
    with EffectLog("shop.db", codec=Reversed(), around=app.app_context):
        welcome("ann")
    assert b"nna ot" in effectlog_store.read_bytes()

def test_own_second_log(effect_log, tmp_path):
    with EffectLog(tmp_path / "second.db") as second:
        second.sync.enqueue(welcome, "ann")
    assert effect_log.sync.list_runs() == []

def test_transaction(effectlog_store):
    with log, closing(sqlite3.connect(effectlog_store)) as db:
        db.execute("BEGIN IMMEDIATE")
        log.sync.within(db).enqueue(welcome, "ann")
        db.commit()
        assert len(log.sync.list_runs()) == 1
"""


def test_flask_tests_keep_the_logs_settings_and_create_no_real_store(tmp_path: Path) -> None:
    save("guides/flask.md", tmp_path)
    pytest_in(tmp_path, BOTH_LOGS + FLASK, passed=7)
    assert not list(tmp_path.glob("shop.db*"))


def test_without_the_fixture_results_leak_and_the_error_about_two_logs_names_it(tmp_path: Path) -> None:
    save("guides/flask.md", tmp_path)
    output = pytest_in(tmp_path, BOTH_LOGS, "-o", "usefixtures=")
    assert "FAILED test_shop.py::test_the_sender_is_a_setting" in output
    assert "pytest fixture effectlog_store" in output


PAYMENTS = """
from contextlib import nullcontext
import pytest
from fastapi.testclient import TestClient

@pytest.mark.parametrize("lifespan", [True, False])
@pytest.mark.parametrize("card, status", [("visa", 200), ("stolen", 402)])
def test_pay(effectlog_store, lifespan, card, status):
    from shop import app
    client = TestClient(app, headers={"X-Customer": "ann", "Idempotency-Key": "1"})
    with client if lifespan else nullcontext():
        assert client.post("/payments", json={"cents": 1, "card": card}).status_code == status
"""


def test_a_log_of_the_lifespan_or_of_the_environment_gets_an_empty_store(tmp_path: Path) -> None:
    save("guides/idempotent_endpoints.md", tmp_path)
    pytest_in(tmp_path, PAYMENTS, passed=4, EFFECTLOG_STORE="shop.db")
    assert not list(tmp_path.glob("shop.db*"))


@pytest.mark.parametrize("at_import", [True, False])
def test_a_log_that_opens_before_the_test_fails_it(at_import: bool, tmp_path: Path) -> None:
    save("guides/flask.md", tmp_path)
    fixture = "" if at_import else "@pytest.fixture(scope='session', autouse=True)\ndef early(): "
    code = f"import pytest\nfrom shop import log\n{fixture}log.sync.open()\ndef test_it(): pass"
    output = pytest_in(tmp_path, code, "test_more.py")
    assert re.search(r"(?s)can't replace the store of <EffectLog .*\n1 error in", output), output
    assert (tmp_path / "shop.db").exists() == at_import


MAILS = """
import mailer

def test_as_before(capsys):
    mailer.send_email("ann@example.com", "Hello", "")
    assert capsys.readouterr().out == "mail to ann@example.com\\n"

def test_through_a_worker(effectlog_store, capsys):
    with mailer.log, mailer.log.sync.worker():
        mailer.send_email("ann@example.com", "Hello", "").result(timeout=20)
    assert capsys.readouterr().out == "mail to ann@example.com\\n"
"""


def test_the_fixture_makes_a_sender_that_enqueues_send_at_once(tmp_path: Path) -> None:
    helpers = code_blocks(read_page("guides/existing_code.md"), "python")
    (helper,) = (block for block in helpers if "def send_email" in block)
    (fixture,) = (block for block in code_blocks(read_page("guides/testing.md"), "py") if "unwrap" in block)
    (tmp_path / "mailer.py").write_text(helper.partition("with log,")[0], encoding="utf-8")
    (tmp_path / "conftest.py").write_text(fixture, encoding="utf-8")
    pytest_in(tmp_path, MAILS, passed=2)


@pytest.mark.parametrize("by_caller", [False, True])
@pytest.mark.parametrize(
    ("declared", "calls", "raised"),
    [
        ({"in_doubt": "hold", "final": AssertionError}, 1, AssertionError),
        ({"in_doubt": "hold"}, 1, RunHeld),
        ({"in_doubt": "resend"}, 3, AssertionError),
        ({"in_doubt": "hold", "not_applied": AssertionError}, 3, AssertionError),
    ],
)
def test_a_mocks_failed_assert_counts_like_any_other_error(
    effect_log: EffectLog, declared: dict[str, Any], calls: int, raised: type[Exception], by_caller: bool
) -> None:
    bank = Mock(side_effect=AssertionError)

    @effect(key="charge", **declared)
    def charge() -> None:
        bank(operation_id())

    @durable_task(key="order:{order}", retry="caller" if by_caller else Retry(delay=0))
    def pay(order: str) -> None:
        charge()

    with pytest.raises(raised):
        pay("A-1")
    assert bank.call_count == (1 if by_caller else calls)


@durable_task(key="order", retry=Retry(delay=120))
def fails_once():
    return 1 / (current_attempt().number - 1)


async def test_a_retry_waits_for_the_movable_clock_and_says_so(effect_log, movable_clock, recwarn):
    call = asyncio.create_task(effect_log.run(fails_once))
    await until(lambda: any("advances its clock" in str(one.message) for one in recwarn))
    (record,) = await effect_log.list_runs()
    assert record.error is not None
    movable_clock.advance(record.due_at.timestamp() - movable_clock.wall() + 1)
    assert await call == 1


EARLY_WORKER = """
import asyncio
from effectlog import EffectLog, durable_task

log = EffectLog("real.db")

@durable_task
def pay():
    return 1

async def main():
    worker = log.worker()
    async with log, worker:
        return await (await log.enqueue(pay)).result(timeout=30)

def test_it(effectlog_store):
    assert asyncio.run(main()) == 1
"""


def test_a_worker_that_is_made_before_its_log_opens_gets_the_tests_store(tmp_path):
    (tmp_path / "test_app.py").write_text(EARLY_WORKER)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, check=False)
    assert (done.returncode, (tmp_path / "real.db").exists()) == (0, False), done.stdout
