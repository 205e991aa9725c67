"""Danger: the application's log has a codec, a lease, a pool of its own.

The command line's worker builds another one.
"""

from __future__ import annotations

import shutil

import pytest
from built_shop import Reversed, built
from support import APPS

from effectlog import EffectLog


@pytest.mark.parametrize("name", ["log", "build"])
async def test_the_log_that_the_application_built_is_served_as_it_is(terminal, name):
    """EFFECTLOG_STORE and --lease say the same here, so they contradict nothing."""
    shutil.copy(APPS / "built_shop.py", terminal.folder)
    with terminal.worker("--log", f"built_shop:{name}", "--lease", "7", module="built_shop") as process:
        async with EffectLog(terminal.store, codec=Reversed()) as log:
            assert await (await log.enqueue(built, "text")).result(20) == "text"
        process.terminate()
        assert process.wait(20) == 0


async def test_a_log_that_is_opened_while_it_is_imported_is_served(terminal):
    """As the set-up of a Django project does, which opens it for its views."""
    shutil.copy(APPS / "built_shop.py", terminal.folder)
    (terminal.folder / "opened_shop.py").write_text("from built_shop import log\n\nlog.sync.open()\n")
    with terminal.worker("--log", "opened_shop:log", module="built_shop") as process:
        async with EffectLog(terminal.store, codec=Reversed()) as log:
            assert await (await log.enqueue(built, "text")).result(20) == "text"
        process.terminate()
        assert process.wait(20) == 0


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (["--store", "other.db"], "--store contradicts --log: built_shop:log is on sqlite:///"),
        ([], "EFFECTLOG_STORE contradicts --log: built_shop:log is on sqlite:///"),
        (["--store", "orders.db", "--lease", "9"], "--lease contradicts --log: built_shop:log has lease=7; "),
    ],
    ids=["store", "environment", "lease"],
)
def test_an_option_that_contradicts_the_log_is_refused(terminal, options, told):
    done = terminal.inside("worker", "built_shop", "--log", "built_shop:log", *options)
    assert (done.code, told in done.err) == (2, True), done.err


@pytest.mark.parametrize(
    ("address", "told"),
    [
        ("built_shop", "write MODULE:LOG"),
        ("built_shop:built", "built_shop:built is not an EffectLog"),
        ("built_shop:Shop", "module built_shop has log at its top level"),
        ("built_shop:nothing", "module built_shop has log at its top level"),
        ("shop_app:greet", "module shop_app has none at its top level"),
    ],
)
def test_what_is_no_log_is_told_with_those_that_are(terminal, address, told):
    done = terminal.inside("worker", "built_shop", "--log", address)
    assert (done.code, told in done.err) == (1, True), done.err


def test_a_worker_without_a_store_is_told_both_ways(terminal, monkeypatch):
    done = terminal.inside("worker", "built_shop", "--store", "")
    assert done.code == 2
    assert "Missing option '--store'" in done.err
    assert "--log MODULE:LOG" in done.err
