"""Danger: ``--key`` acts on another run than the operator meant, or shifts the other arguments."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import shop_app
from support.page_shop import pay_out
from support.platforms import NO_PTY, not_on_windows

from effectlog import RunHeld

KEY = "order:A-3"
COMMANDS = [
    ["show"],
    ["resolve", "charge:A-3", "--not-applied", "--by", "me"],
    ["approve", "pay:DE1", "--by", "me"],
    ["reject", "pay:DE1", "--by", "me"],
    ["send", "paid", "5", "--by", "me"],
    ["erase", "--yes"],
]
each_command = pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])


def enqueued(terminal, task=shop_app.greet, key=KEY) -> str:
    with terminal.log() as log:
        return log.sync.enqueue(task.with_options(idempotency_key=key), "A-3").id


def held(terminal, task, *args) -> str:
    with terminal.log() as log, pytest.raises(RunHeld) as raised:
        log.sync.run(task.with_options(idempotency_key=KEY), *args)
    return raised.value.run_id


def test_enqueue_refuses_a_key_that_a_script_has_built_from_none(terminal):
    done = terminal.inside("enqueue", "shop_app:greet", '[{"name": "Ann"}]', "--key", "order:None")
    assert (done.code != 0, "has the part None" in " ".join(done.err.split())) == (True, True)
    assert terminal.inside("runs", "--json").json == []


@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_a_doubt_is_shown_and_resolved_by_key(terminal, store, request):
    if store == "postgres":
        terminal = type(terminal)(terminal.folder, request.getfixturevalue("postgres_database"))
    run_id = held(terminal, shop_app.sell, "A-3")
    enqueued(terminal, key=f"{KEY}0")
    assert terminal.inside("show", f"--key={KEY}", "--json").json["id"] == run_id
    done = terminal.inside("resolve", "--key", KEY, "charge:A-3", "--applied", "5", "--by", "me")
    assert done.out == f"charge:A-3: applied; run {run_id} is pending\n"


@pytest.mark.parametrize(("verb", "answer"), [("approve", "approved"), ("reject", "rejected")])
def test_a_question_is_answered_by_key(terminal, verb, answer):
    run_id = held(terminal, pay_out, "DE1", 5, "rent")
    done = terminal.inside(verb, "pay:DE1", "--by", "me", "--key", KEY)
    assert done.out == f"pay:DE1: {answer}; run {run_id} is pending\n"


def test_a_signal_keeps_its_own_key(terminal):
    run_id = enqueued(terminal)
    for name in (["--key", KEY, "--"], ["--", run_id]):
        sent = terminal.inside("send", "--by", "me", "--json", *name, "--key", "-5").json
        assert (sent["run"], sent["signal"]) == (run_id, "--key")
    assert "not the signal" in terminal.inside("send", run_id, "--key", KEY, "5", "--by", "me").err
    assert "Missing argument 'JSON'" in terminal.inside("send", "--key", KEY, "paid", "--by", "me").err


@each_command
def test_a_key_of_two_tasks_lists_both_runs_and_does_nothing(terminal, words):
    runs = [enqueued(terminal), held(terminal, shop_app.sell, "A-3")]
    before = terminal.inside("runs", "--json").json
    done = terminal.inside(*words, "--key", KEY)
    assert (done.code, done.out) == (1, "")
    assert all(text in done.err for text in (*runs, "shop_app.sell", "add --task"))
    assert terminal.inside("runs", "--json").json == before


@not_on_windows(NO_PTY)
def test_a_terminal_lists_the_runs_of_a_shared_key_and_cancels_none_by_default(terminal):
    runs = [enqueued(terminal), enqueued(terminal, shop_app.sell)]
    command = [sys.executable, "-m", "effectlog", "cancel", "--key", KEY, "--store", terminal.store]
    ours, theirs = os.openpty()
    with os.fdopen(ours, "r+b", 0) as screen, os.fdopen(theirs, "r+b", 0) as tty:
        screen.write(b"\n")
        assert subprocess.run(command, stdin=tty, stderr=tty, check=False).returncode == 1
        listed = next(line.decode() for line in screen if b"several tasks" in line)
    assert all(run in listed for run in runs)
    assert {run["state"] for run in terminal.inside("runs", "--json").json} == {"pending"}


def test_the_task_narrows_a_key_and_an_erased_key_is_refused(terminal):
    runs = [enqueued(terminal), enqueued(terminal, shop_app.sell)]
    assert sorted(terminal.inside("cancel", "--key", KEY, "--json").json["done"]) == sorted(runs), "a filter"
    name = "--key", KEY, "--task", "shop_app.greet"
    assert terminal.inside("erase", *name, "--yes", "--json").json["erased"] == runs[:1]
    assert "purged or erased" in terminal.inside("show", *name).err
    assert "did you mean" in terminal.inside("show", "--key", KEY, "--task", "sell").err


@each_command
def test_a_wrong_name_is_refused(terminal, words):
    run_id = enqueued(terminal)
    for name, code, text in (
        (["--key", "order"], 1, "no run has the key 'order'"),
        (["--key", ""], 1, "no run has the key ''"),
        (["--key", f"{KEY}\r"], 1, "U+000D"),
        ([run_id, "--key", KEY], 2, "--key"),
        ([run_id, "--task", "shop_app.greet"], 2, "--task requires --key"),
    ):
        done = terminal.inside(words[0], *name, *words[1:])
        assert (done.code, done.out, text in done.err) == (code, "", True), done.err


def test_a_variable_neither_chooses_a_run_nor_disturbs_an_id(terminal, monkeypatch):
    enqueued(terminal)
    other = enqueued(terminal, key="other")
    for name in ("cancel", *(words[0] for words in COMMANDS)):
        monkeypatch.setenv(f"EFFECTLOG_{name.upper()}_KEY", KEY)
    monkeypatch.setenv("EFFECTLOG_SHOW_TASK", "shop_app.sell")
    assert {terminal.inside(*words).code for words in COMMANDS} == {2}
    assert terminal.inside("show", other, "--json").json["id"] == other
    assert terminal.inside("cancel", other, "--json").json["done"] == [other]


def test_a_key_filter_that_selects_nothing_says_why(terminal):
    run_id = enqueued(terminal)
    assert f"run {run_id} of shop_app.greet is pending" in terminal.inside("retry", "--key", KEY).err
    done = terminal.inside("cancel", "--key", "order")
    assert (done.code, "no run has the key 'order'" in done.err) == (0, True)


def test_a_stray_space_in_an_argument_makes_no_second_run_of_an_order(terminal):
    module = "from effectlog import durable_task\n@durable_task(key='order:{order}')\ndef pay(order): ..."
    (terminal.folder / "till.py").write_text(module)
    first, second = (terminal("enqueue", "till:pay", f'["{order}"]') for order in ("A-42", "A-42 "))
    assert (first.code, second.code) == (0, 1)
    assert first.out.strip() in second.err
    assert len(terminal.inside("runs", "--json").json) == 1
