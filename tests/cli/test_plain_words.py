"""Danger: in an incident, the commands bury their verdict, contradict themselves or print internals."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing, suppress

import pytest
from support.platforms import NO_PTY, not_on_windows
from support.reader import Shell

from effectlog import Retry, RunFailed, RunHeld, durable_task, effect
from effectlog.store import commands as c

CRASHES = """
import os
from effectlog import durable_task, effect

@durable_task(key="order")
@effect(key="charge", in_doubt="hold")
def pay():
    os._exit(9)

pay()
"""
MODELS = """
from pydantic import BaseModel
from effectlog import durable_task, effect

class Item(BaseModel, extra="allow"):
    cents: int
    _note: str = "gift"

@durable_task(key="order")
@effect(key="pack")
def pack(items):
    return items

pack([Item(cents=5, colour="red")])
"""


def execute(terminal, program: str) -> None:
    script = terminal.folder / "script.py"
    script.write_text(program, encoding="utf-8")
    subprocess.run([sys.executable, script], env=terminal.env, timeout=60, check=False)


def test_a_crash_is_told_in_the_words_of_the_page_and_json_keeps_its_terms(terminal):
    execute(terminal, CRASHES)
    assert "in doubt: charge; lost its owner" in terminal.inside("runs").out
    execute(terminal, CRASHES)
    shown, doubts = terminal.inside("show", "--key", "order").out, terminal.inside("doubts").out
    assert "expired: worker lost" in shown
    assert shown.count("worker lost") == 1
    assert "so a person must decide" in shown
    for text in (shown, doubts):
        assert "the run uses the result that you enter" in text
        assert "the destination may carry it out twice" in text
        assert "its policy is to hold" not in text
    record = terminal.inside("show", "--key", "order", "--json").json
    assert record["attempts"][0]["outcome"] == "expired"
    assert "so a person must decide" in record["error"]["message"]
    assert "the run uses the result that you enter" in terminal.inside("doubts", "--json").out


@pytest.mark.framework
def test_a_model_is_shown_with_all_its_data_and_no_bookkeeping(terminal):
    execute(terminal, MODELS)
    shown = terminal.inside("show", "--key", "order").out
    assert shown.count('[{"cents": 5, "colour": "red", "_note": "gift"}]') == 3
    assert "pydantic" not in shown
    assert "__pydantic_fields_set__" in terminal.inside("show", "--key", "order", "--json").out


@effect(
    key="{how}",
    in_doubt="resend",
    final=LookupError,
    approval="Pay?",
    approval_if=lambda how: how == "rejected",
)
def charge(how: str) -> None:
    raise LookupError("its policy is to hold") if how == "declined" else TimeoutError


@durable_task(key="{how}", retry=Retry(max_attempts=1))
def pay(how: str) -> None:
    charge(how)


async def fail(terminal, *ways: str) -> None:
    async with terminal.log() as log:
        for how in ways:
            with suppress(RunFailed):
                try:
                    await log.run(pay, how)
                except RunHeld as held:
                    await log.reject(held.run_id, how, by="ann")
                    await log.run(pay, how)


async def test_an_applications_own_error_is_not_reworded(terminal):
    await fail(terminal, "declined")
    assert (
        "error       LookupError: its policy is to hold" in terminal.inside("show", "--key", "declined").out
    )


async def test_doctor_opens_with_its_verdict_and_advises_a_retry_only_where_it_helps(terminal):
    await fail(terminal)
    assert terminal.inside("doctor").out.startswith("nothing needs a person\n")
    await fail(terminal, "declined", "rejected")
    verdict, advice, *_, details = terminal.inside("doctor").out.split("\n\n")
    assert verdict == "1 problem needs a person"
    assert "\nstore's time " in details
    assert "Nothing was applied" in advice
    assert "includes 1 decline" in advice
    assert "retry" not in advice
    await fail(terminal, "lost")
    advice = terminal.inside("doctor").out.split("\n\n")[1]
    assert "Check at the destination whether it has applied effect 'lost'" in advice
    assert len(terminal.inside("doctor", "--json").json["problems"]) == 1


@not_on_windows(NO_PTY)
async def test_a_person_reads_each_problem_once_with_whole_commands(terminal):
    await fail(terminal, "lost")
    async with terminal.log() as log:
        await log.run_service.engine.commit(c.PauseLimit("St. Ann", "bob"))
    with closing(Shell(terminal.folder)) as shell:
        shown = shell.enter("effectlog doctor --store orders.db")
        piped = shell.enter("effectlog doctor --store orders.db | cat")
        unseen = shell.enter("effectlog doctor --store orders.db >/dev/null")
    for text in (shown, piped, unseen):
        assert text.count("1 dead letter") == 1
        assert "'effectlog resume --destination 'St. Ann' --store orders.db'" in text
    assert max(map(len, shown.partition("\nruns ")[0].splitlines())) <= 110
