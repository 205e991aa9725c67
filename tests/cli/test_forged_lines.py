"""Danger: a customer's text with line breaks begins a line of the output, and passes for advice."""

from __future__ import annotations

import json
import logging

import pytest
from support.polling import eventually_sync
from support.terminal import Terminal

from effectlog import Retry, Unknown, durable_task, effect, signal
from effectlog.cli.main import COMMANDS
from effectlog.cli.worker import _TextLines

TEXT = "Ann\nFORGED:\n    FORGED retry\r\nFORGED\rFORGED\x85FORGED\u2028FORGED\fFORGED"
ONCE = Retry(max_attempts=1)


def look_up(text: str) -> Unknown:
    raise LookupError(text)


@effect(key="back", in_doubt="hold")
def take_back(text: str) -> None:
    pass


@signal(key="{text}")
def delivered(text: str) -> int:
    raise NotImplementedError


@effect(key="note:{text}", in_doubt="hold", undo=take_back)
def note(text: str) -> str:
    return text


@effect(key="charge:{text}", name="forged.charge", in_doubt=look_up, lookup_budget=0)
def charge(text: str) -> str:
    raise ConnectionError(text)


@effect(key="refund:{text}", in_doubt="hold", approval="Refund {text}?")
def refund(text: str) -> None:
    pass


@durable_task(name="forged.order", key="{how}:{text}", retry=ONCE)
def order(how: str, text: str) -> str:
    note(text)
    if how.startswith("fails"):
        raise ValueError(text) from OSError(text)
    if how.startswith("doubt"):
        charge(text)
    if how.startswith("asks"):
        refund(text)
    if how == "waits":
        delivered(text)
    return text


def forged(output: str) -> list[str]:
    return [line for line in output.splitlines() if line.lstrip().startswith("FORGED")]


@pytest.fixture
def runs(terminal: Terminal) -> dict[str, str]:
    """A run in each situation, with the text in its keys, arguments, results, errors and questions."""
    found = {}
    with terminal.log() as log, log.sync.worker(name="worker"):
        for how in ("succeeds", "fails", "fails 2", "doubt", "doubt 2", "asks", "asks 2", "waits"):
            run = log.sync.enqueue(order.with_options(correlation_id=TEXT), how, TEXT)
            found[how] = run.id
            eventually_sync(lambda run=run: run.record().state not in ("pending", "running"))
    return found


def test_no_command_begins_a_line_with_a_customers_text(terminal: Terminal, runs: dict[str, str]) -> None:
    (export := terminal.folder / "export.csv").write_text(f'id,state\n"{TEXT}","{TEXT}"\n', encoding="utf-8")
    by, task = ("--by", TEXT), f"{__name__}:order"
    reading = [
        *(("show", run, *more) for run in runs.values() for more in ((), ("--tree",))),
        *((name,) for name in ("runs", "doubts", "questions", "doctor", "limits", "schedules")),
        ("runs", "--key", TEXT),
        ("show", "--key", TEXT),
        ("doctor", "--since", "1d"),
        ("doctor", "--module", __name__),
        ("erase", "--correlation", TEXT),
    ]
    reconcile = ("reconcile", "--effect", "charge", "--csv", str(export), *by)
    changing = [
        (*reconcile, "--id-column", "id", "--where", "state=paid"),
        (*reconcile, "--id-column", TEXT, "--any-status"),
        ("ask", __name__, "--effect", "charge"),
        ("resolve", runs["doubt"], f"charge:{TEXT}", "--applied-text", TEXT, "--evidence", TEXT, *by),
        ("resolve", runs["doubt 2"], f"charge:{TEXT}", "--not-applied", "--evidence", TEXT, *by),
        ("approve", runs["asks"], f"refund:{TEXT}", *by),
        ("reject", runs["asks 2"], f"refund:{TEXT}", "--reason", TEXT, *by),
        ("send", runs["waits"], f"{TEXT}.", "1", *by),
        ("send", runs["waits"], TEXT, "1", *by),
        ("enqueue", task, json.dumps(["succeeds", TEXT])),
        ("retry", runs["fails 2"]),
        ("undo", runs["fails"], *by),
        ("cancel", "--key", f"waits:{TEXT}"),
        ("pause", "--destination", TEXT, *by),
        ("resume", "--destination", TEXT),
    ]
    last = [("purge", "--older-than", "0s"), ("backup", str(terminal.folder / "copy.db")), ("migrate",)]
    for command in (*reading, *changing, *reading, *last):
        done = terminal.inside(*command)
        assert (done.code in (0, 1), forged(done.out + done.err)) == (True, []), (command, done)
    # These print nothing that a run has stored, but for the worker's log, which the last test covers.
    others = {"demo", "check-store", "emit", "ui", "worker"}
    assert {command[0] for command in (*reading, *changing, *last)} == COMMANDS.keys() - others


@pytest.mark.parametrize("name", COMMANDS)
def test_no_usage_error_begins_a_line_with_a_pasted_text(terminal: Terminal, name: str) -> None:
    for arguments in ([TEXT] * 5, [f"--{TEXT}"]):
        done = terminal.inside(name, *arguments)
        assert (done.code > 0, forged(done.out + done.err)) == (True, []), done


def test_a_workers_log_indents_what_follows_a_records_first_line() -> None:
    error = ValueError(TEXT)
    record = logging.makeLogRecord({"msg": TEXT, "exc_info": (ValueError, error, None)})
    _, *others = _TextLines().format(record).splitlines()
    assert others
    assert all(line.startswith("  ") for line in others)
