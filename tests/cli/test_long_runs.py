"""Danger: a run of thousands of effects prints megabytes, and what needs somebody scrolls away."""

from __future__ import annotations

import re
from contextlib import suppress

from click.testing import CliRunner
from support.allowed_warnings import allows
from support.terminal import Terminal

from effectlog import durable_task, effect
from effectlog.cli.main import COMMANDS, GROUPS, command_line

MANY = 60


@effect(key="step:{number}")
def step(number: int) -> str:
    return f"done {number}"


@effect(key="mail:{order}", in_doubt="resend")
def mail(order: str) -> None:
    raise ConnectionError(f"no answer about {order}")


@durable_task(name="long.run")
def long_run(size: int) -> str:
    with suppress(ConnectionError):
        mail("A-1")
    for number in range(MANY):
        step(number)
    return "x" * size


@allows("caught-doubt")
async def test_a_long_run_is_summed_up_and_whole_on_demand(terminal: Terminal) -> None:
    async with terminal.log() as log, log.worker(tasks=[long_run]):
        run = await log.enqueue(long_run, 900_000)
        await run.result(20)
    shown = terminal.inside("show", run.id).out
    assert f"{MANY + 1} effects: {MANY} completed, 1 in doubt" in shown
    assert re.findall(r"^step:(\d+)", shown, re.MULTILINE) == [str(n) for n in range(MANY - 20, MANY)]
    assert re.search(r"^mail:A-1 +in doubt", shown, re.MULTILINE), "what is open is not left out"
    assert "(879 KiB; whole with --json)" in shown
    assert len(shown) < 6_000
    assert len(re.findall(r"^step:", terminal.inside("show", run.id, "--all").out, re.MULTILINE)) == MANY
    record = terminal.inside("show", run.id, "--json").json
    assert (len(record["effects"]), len(record["result"])) == (MANY + 1, 900_000)
    (_, line) = terminal.inside("runs").out.splitlines()
    assert re.search(rf" {MANY + 1} +{MANY} ", line), "requests, and effects that are done"


def test_the_help_names_each_command_once() -> None:
    grouped = [name for names in GROUPS.values() for name in names.split()]
    assert len(grouped) == len(set(grouped))
    text = CliRunner().invoke(command_line, ["--help"]).output
    assert sorted(re.findall(r"^  ([a-z][a-z-]*)  ", text, re.MULTILINE)) == sorted(COMMANDS)
