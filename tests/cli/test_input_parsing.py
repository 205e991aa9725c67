"""Danger: a command takes what was typed or pasted for another time, run, key or store, and says nothing."""

import os
import re
import subprocess
import sys
import tracemalloc
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any

import click
import pytest
import shop_app
from support.earlier import let_pass
from support.outage import Outage
from support.platforms import WINDOWS
from support.terminal import Terminal

from effectlog import ConfigurationError, EffectLog, RunHeld, durable_task, signal
from effectlog.cli.options import time_option


@pytest.fixture(params=["sqlite", "postgres"])
def shop(request, terminal):
    url = request.getfixturevalue("postgres_database") if request.param == "postgres" else None
    return Terminal(terminal.folder, url)


def enqueued(terminal, key=None, task=shop_app.greet):
    with terminal.log() as log:
        return log.sync.enqueue(task.with_options(idempotency_key=key), {"name": "a"}).id


def states(terminal):
    return [run["state"] for run in terminal.inside("runs", "--json").json]


def held(terminal, count=1):
    with terminal.log() as log:
        for _ in range(count):
            with suppress(RunHeld):
                log.sync.run(shop_app.sell, "A-1")
        return log.sync.list_runs()[0].id


def test_a_command_that_changes_runs_first_says_how_it_read_a_time(terminal):
    enqueued(terminal)
    assert terminal.inside("cancel", "--since", "1799010100000").code == 2
    assert states(terminal) == ["pending"]
    said = "is 2020-11-02 10:10:00 UTC (a time without an offset is UTC)\n"
    assert terminal.inside("cancel", "--since", "2020-11-02T10:10").out.startswith(f"--since {said}")
    done = terminal.inside("retry", "--state", "cancelled", "--since", "2020-11-02T10:10", "--json")
    assert (len(done.json["done"]), done.err) == (1, f"--since {said}")
    asked = terminal.inside("ask", "bank_app", "--effect", "bank_app.pay", "--before", "2020-11-02T10:10")
    assert asked.out.startswith(f"--before {said}"), asked.err


@pytest.fixture
def ended(terminal):
    """A store with a run that ended two days ago."""
    terminal.inside("cancel", enqueued(terminal, "R-1"))
    let_pass(terminal.store, 2 * 86_400)
    return terminal


@pytest.mark.parametrize("age", ["6m --yes", "6min", "12h", "90s", "1h30m", "1440m"])
def test_six_m_purges_only_once_it_is_confirmed(ended, age):
    done = ended.inside("purge", "--older-than", "6m")
    assert done.code == 1
    assert "6 minutes, not months" in done.err
    assert "1 run with 1 key and 0 completed effects, but keep the keys" in done.err
    assert ended.inside("purge", "--older-than", *age.split()).out == "1 run purged\n"


@pytest.mark.parametrize(("retention", "purges"), [("6m", False), ("6min", True)])
def test_a_worker_with_six_m_works_and_purges_nothing(ended, retention, purges):
    process = ended.start(
        "worker", "shop_app", "--retention", retention, "--lease", "1 min", "--drain", "PT9S"
    )
    try:
        first = process.stderr.readline()
        with ended.log() as log:
            for _ in range(5):  # A worker purges as it starts.
                assert log.sync.enqueue(shop_app.greet, {"name": "a"}).result(20) == "hello a"
    finally:
        process.terminate()
        process.communicate()
    purging = "purges runs 6 minutes after their end, and their keys 400 days later"
    assert (purging if purges else "purges nothing: --retention 6m") in first
    assert ("cancelled" not in states(ended)) is purges


def test_a_short_text_or_a_key_cancels_no_run_by_its_id(shop):
    run = enqueued(shop)
    assert "give the run's whole id" in shop.inside("cancel", run[-3:]).err
    for length in (1, 6):
        keyed = enqueued(shop, run[-length:])
        done = shop.inside("cancel", run[-length:])
        assert (done.code, run in done.err, keyed in done.err) == (1, True, True)
    assert set(states(shop)) == {"pending"}


def test_an_id_is_read_as_it_is_pasted(terminal):
    run = enqueued(terminal)
    for typed in (
        f"{run} ",
        run.upper(),
        run.replace("-", ""),
        f"…{run[-4:]}",
        f"{run[:13]}...",
        f"{run[:4]}…{run[-4:]}\r",
    ):
        assert terminal.inside("show", typed, "--json").json["id"] == run
    for typed in (f"{run[-8:]}…", f"ffff…{run[-8:]}", "…"):
        assert "no run" in terminal.inside("show", typed).err


@pytest.mark.slow
def test_a_key_with_a_character_that_can_not_be_seen_makes_no_second_run(shop):
    def enqueue(key):
        return shop.inside("enqueue", "shop_app:greet", '[{"name": "a"}]', "--key", key)

    for odd, seen, character in (
        ("R-1\r", "R-1", "U+000D"),
        ("R-2      ", "R-2", "U+0020"),
        ("R\u00a03%\\", "R 3%\\", "U+00A0"),
        ("\ufeffR-4", "R-4", "U+FEFF"),
        ("R-\u200b7", "R-7", "U+200B"),
        ("\tR-5", "R-5", "U+0009"),
    ):
        assert character in enqueue(odd).err
        run = enqueued(shop, odd)
        assert enqueue(odd).out == f"{run}\n"
        refused = enqueue(seen)
        assert (refused.code, character in refused.err, run in refused.err) == (1, True, True)
    assert "U+000D" in shop.inside("cancel", "--key", "R-1").err
    assert "U+000D" in shop.inside("emit", "order.placed", "{}", "--key", "R-1\r").err
    assert states(shop) == ["pending"] * 6
    enqueued(shop, "R-6 ", shop_app.fails)
    assert [enqueue(key).code for key in ("R-6 ", "R-6", "R-6 ", "R_2", "r-2", '"R-6"')] == [1, 0, 1, 0, 0, 1]


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("orders.db\r", "U+000D"),
        ("sqlite:///orders.db\n", "U+000A"),
        ('"orders.db"', "quotes"),
        ("${DB}", "variable ${DB}"),
        ("%DB%", "variable"),
        ("orders.db # ours", "comment"),
    ],
)
def test_no_store_is_made_under_a_name_from_a_broken_env_file(terminal, monkeypatch, name, cause):
    enqueued(terminal)
    monkeypatch.chdir(terminal.folder)
    monkeypatch.setenv("EFFECTLOG_STORE", name)
    broken, literal = Terminal(terminal.folder, name), terminal.folder / name.removeprefix("sqlite:///")
    for command in ("migrate", "runs", "check-store", "worker shop_app", "enqueue shop_app:fails [1]"):
        done = broken.inside(*command.split())
        assert (done.code, cause in done.err, "has 'orders.db'" in done.err) == (1, True, True), done.err
    with pytest.raises(ConfigurationError, match="no store was made"):
        EffectLog(os.environ["EFFECTLOG_STORE"])
    assert not literal.exists()
    if WINDOWS and re.search(r'["\x00-\x1f]', name):
        return  # No file's name has these there.
    literal.touch()
    done = broken.inside("migrate")
    assert (done.code, done.err.count("warning"), literal.stat().st_size > 0) == (0, 1, True)


def test_a_url_in_quotes_is_refused_without_its_password(terminal):
    done = terminal.inside("runs", "--store", '"postgresql://ann:secret@127.0.0.1/shop"')
    assert ("has quotes" in done.err, "secret" in done.err) == (True, False)


def test_ambiguous_json_is_refused(terminal):
    run, twice = held(terminal), '{"cents": 1205, "cents": 120500}'
    for text, cause in (
        (twice, "'cents' twice"),
        *((n, "not a finite") for n in ("NaN", "[Infinity]", "1e400")),
    ):
        assert cause in terminal.inside("resolve", run, "charge:A-1", "--applied", text, "--by=me").err
        assert cause in terminal.inside("send", run, "key", text, "--by=me").err
    assert "twice" in terminal.inside("enqueue", "shop_app:greet", f"[{twice}]").err
    assert states(terminal) == ["held"]
    assert terminal.inside("emit", "order.placed", "[NaN, 1e400, 1.50]").code == 0


@pytest.mark.parametrize("module", [(), ("--module", "shop_app")])
async def test_an_answer_from_a_file_keeps_its_digits(terminal, module):
    async with terminal.log() as log, log.worker():
        run = await log.enqueue(shop_app.sell, "A-1")
        with pytest.raises(RunHeld):
            await run.result(20)
        (terminal.folder / "answer.json").write_text("12345678901234567.50\r\n", encoding="utf-16")
        assert (
            terminal("resolve", run.id, "charge:A-1", "--applied", "@answer.json", "--by=me", *module).code
            == 0
        )
        assert await run.result(20) == "Decimal('12345678901234567.50')"


async def test_arguments_come_from_a_file_or_from_standard_input(terminal):
    (terminal.folder / "echo_app.py").write_text(
        "from decimal import Decimal\nfrom effectlog import durable_task\n"
        "@durable_task\ndef echo(price: Decimal, limit: float, name: str): ...\n"
    )
    (terminal.folder / "args.json").write_bytes(data := '[19.90, Infinity, "Müller"]\r\n'.encode("utf-8-sig"))
    for source in ("-", "@args.json"):
        command = [sys.executable, "-m", "effectlog", "enqueue", "echo_app:echo", source]
        subprocess.run(command, input=data, cwd=terminal.folder, env=terminal.env, check=True)
    async with terminal.log() as log:
        stored = [repr(list(run.args.values())) for run in await log.list_runs()]
    assert stored == ["[Decimal('19.90'), inf, 'Müller']"] * 2


@signal(key="price")
async def price() -> Decimal: ...


@durable_task(name="typed.quote")
async def quote() -> Any:
    return await price()


async def test_a_signal_keeps_its_digits_and_needs_the_very_key(terminal):
    async with terminal.log() as log:
        run = await log.enqueue(quote)
        assert "U+000D" in terminal.inside("send", run.id, "price\r", "1", "--by=me").err
        assert terminal.inside("send", run.id, "price", "1.000000000000000001", "--by=me").code == 0
        assert (
            "another value" in terminal.inside("send", run.id, "price", "1.000000000000000002", "--by=me").err
        )
        async with log.worker(tasks=[quote]):
            assert str(await run.result(20)) == "1.000000000000000001"


def test_earlier_results_show_that_an_answer_is_a_decimal(tmp_path):
    shell = Outage(tmp_path, {0: {"fee": Decimal("0.35"), "rate": 1.1}}).shell
    with shell.log() as log:
        run = log.sync.list_runs()[0].id
        assert (
            shell("resolve", run, "pay:11", "--applied", '{"rate": 1.50, "fee": 1.50}', "--by=me").code == 0
        )
        assert repr(log.sync.list_runs()[0].effects[0].result) == "{'rate': 1.5, 'fee': Decimal('1.50')}"


def test_a_command_finds_the_run_for_which_an_earlier_build_dropped_a_zero(terminal):
    def enqueue(price):
        return terminal.inside(
            "enqueue", "shop_app:total", f'["2026-11-02", {{"sku": "a", "price": {price}}}]', "--key=A"
        )

    assert enqueue("19.9").out == enqueue("19.90").out != ""
    assert enqueue("19.80").code == 1


def test_variables_may_come_from_a_file_saved_on_windows(terminal, monkeypatch):
    run, _ = enqueued(terminal), enqueued(terminal, task=shop_app.fails)
    monkeypatch.setenv("\ufeffEFFECTLOG_CANCEL_TASK", "shop_app.greet\r")
    for name, value in {"STATE": "pending", "ERROR": "", "JSON": "1"}.items():
        monkeypatch.setenv(f"EFFECTLOG_CANCEL_{name}", f"{value}\r")
    done = terminal("cancel", env={"EFFECTLOG_FINGERPRINT_SECRET": "hush\r"})
    assert (done.json["done"], "U+000D" in done.err, "hush" in done.err) == ([run], True, False)


def test_a_duration_stays_one_so_that_a_watched_list_moves_on():
    with click.Context(click.Command("runs")):
        assert [time_option(text, "--since") for text in ("5m", "0s")] == [timedelta(minutes=5), timedelta(0)]


def test_a_text_longer_than_any_key_is_not_searched_in_every_spelling(terminal):
    enqueued(terminal)
    terminal.inside("runs")  # Imports the command.
    tracemalloc.start()
    try:
        assert terminal.inside("runs", "--key", "x" * 1500).out == "no runs\n"
        assert tracemalloc.get_traced_memory()[1] < 20_000_000
    finally:
        tracemalloc.stop()


def test_json_says_when_it_is_only_a_page(terminal):
    held(terminal, 3)
    page = terminal.inside("doubts", "--json", "--limit", "2")
    assert (len(page.json), "2 of 3 doubts shown" in page.err) == (2, True)
    assert terminal.inside("doubts", "--json", "--limit", "3").err == ""
    assert "add --before" in terminal.inside("runs", "--json", "--limit", "2").err
