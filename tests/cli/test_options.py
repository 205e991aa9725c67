"""Danger: a container's settings reach no option, a program has to read tables, and each call waits for
imports."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import click
import pytest
import shop_app
from click.testing import CliRunner
from support.manual import read_page
from support.platforms import not_on_windows

from effectlog import RunHeld
from effectlog.cli.main import COMMANDS, command_line


def found(name: str) -> click.Command:
    command = command_line.get_command(click.Context(command_line), name)
    assert command is not None
    return command


def options(name: str) -> list[click.Option]:
    """Without those that stand for RUN, which have no variable."""
    for_run = ("run_key", "task") if name in ("show", "resolve", "approve", "reject", "send", "erase") else ()
    return [one for one in found(name).params if isinstance(one, click.Option) and one.name not in for_run]


NAMED = {
    "--store": "EFFECTLOG_STORE",
    "--codec": "EFFECTLOG_CODEC",
    "--log-level": "EFFECTLOG_LOG_LEVEL",
    "--log-format": "EFFECTLOG_LOG_FORMAT",
}
"""The options whose variable has a name of its own."""
RULE = (
    "Each option of a command also reads a variable EFFECTLOG_COMMAND_OPTION, such as "
    "EFFECTLOG_PURGE_OLDER_THAN, unless its help names another or it replaces RUN."
)


@pytest.mark.parametrize("name", COMMANDS)
def test_a_commands_help_lists_only_the_variables_with_a_name_of_their_own(name: str) -> None:
    shown = re.sub(r"\s+", "", CliRunner().invoke(command_line, [name, "--help"]).output)
    expected = [NAMED[option.opts[0]] for option in options(name) if option.opts[0] in NAMED]
    assert re.findall(r"\[envvar:(\w+)", shown) == expected


def test_the_help_and_the_manual_give_the_rule_for_variables() -> None:
    for text in (CliRunner().invoke(command_line, ["--help"]).output, read_page("reference/commands.md")):
        assert re.sub(r"\s", "", RULE) in re.sub(r"[\s`]", "", text)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_reads_the_variable_that_the_rule_gives_it(name: str, monkeypatch) -> None:
    command = found(name)
    context = click.Context(command)
    every = [one for one in command.params if isinstance(one, click.Option)]
    replace_run = any("in place of RUN" in (option.help or "") for option in every)
    without = ("--key", "--task") if replace_run else ()
    for option in every:
        for flag in (*option.opts, *option.secondary_opts):
            by_rule = f"EFFECTLOG_{name}_{flag[2:]}".replace("-", "_").upper()
            with monkeypatch.context() as patch:
                patch.setenv(NAMED.get(flag, by_rule), "given")
                assert option.resolve_envvar_value(context) == (None if flag in without else "given"), flag


async def test_a_flag_and_a_value_reach_a_real_command_by_unlisted_variables(terminal) -> None:
    async with terminal.log() as log, log.worker():
        held = await log.enqueue(shop_app.sell, "A-1")
        with pytest.raises(RunHeld):
            await held.result(timeout=20)
    given = {"EFFECTLOG_RESOLVE_NOT_APPLIED": "1", "EFFECTLOG_RESOLVE_BY": "anna"}
    assert terminal("resolve", held.id, "charge:A-1", "--json", env=given).json["applied"] is False
    assert "anna" in terminal.inside("show", held.id).out


def test_a_usage_error_names_the_unlisted_variable(terminal, monkeypatch) -> None:
    plain = click.Option(["--limit"], envvar="EFFECTLOG_RUNS_LIMIT", show_envvar=True)
    hint = plain.get_error_hint(click.Context(command_line))  # It has the variable since click 8.2.
    monkeypatch.setenv("EFFECTLOG_RUNS_LIMIT", "many")
    assert "EFFECTLOG_RUNS_LIMIT" not in terminal.inside("runs", "--help").out
    assert f"Invalid value for {hint}: 'many'" in terminal.inside("runs").err


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_is_listed_as_it_says_itself_and_has_json(name: str) -> None:
    help_text = " ".join((found(name).help or "").split())
    assert COMMANDS[name].split()[:3] == help_text.split()[:3]
    assert "--json" in {flag for option in options(name) for flag in option.opts}


def test_options_share_only_the_store_and_codec_variables() -> None:
    names = [option.envvar for name in COMMANDS for option in options(name)]
    shared = {name for name in names if names.count(name) > 1}
    assert shared == {"EFFECTLOG_STORE", "EFFECTLOG_CODEC"}


def test_a_variable_stands_for_its_option_which_goes_before_it(terminal, monkeypatch) -> None:
    with terminal.log() as log:
        runs = [run.id for run in log.sync.enqueue_many(shop_app.greet, [("a",), ("b",)])]
        log.sync.get_run(runs[0]).cancel()
    monkeypatch.setenv("EFFECTLOG_RUNS_STATE", "cancelled")
    monkeypatch.setenv("EFFECTLOG_RUNS_JSON", "1")
    assert [run["id"] for run in terminal.inside("runs").json] == runs[:1]
    assert [run["id"] for run in terminal.inside("runs", "--state", "pending").json] == runs[1:]
    monkeypatch.setenv("EFFECTLOG_RUNS_STATE", "lost")
    wrong = terminal.inside("runs")
    assert wrong.code == 2
    assert "EFFECTLOG_RUNS_STATE" in wrong.err or "--state" in wrong.err
    monkeypatch.setenv("EFFECTLOG_RUNS_STATE", "")
    assert len(terminal.inside("runs").json) == 2, "an empty variable is none"


async def test_what_a_command_did_can_be_read_by_a_program(terminal) -> None:
    async with terminal.log() as log, log.worker():
        held = await log.enqueue(shop_app.sell, "A-1")
        with pytest.raises(RunHeld):
            await held.result(timeout=20)
        waiting = await log.enqueue(shop_app.greet.with_options(delay=600), {"name": "a"})
    decided = terminal.inside("resolve", held.id[-8:], "charge:A-1", "--applied", "5", "--by", "me", "--json")
    assert decided.json == {"run": held.id, "effect": "charge:A-1", "applied": True, "state": "pending"}
    assert terminal.inside("cancel", waiting.id, "--json").json == {"done": [waiting.id], "refused": {}}
    again = terminal.inside("cancel", waiting.id, "--json")
    assert (again.code, again.json["done"], list(again.json["refused"])) == (1, [], [waiting.id])
    retried = terminal.inside("retry", "--state", "cancelled", "--json")
    assert retried.json == {"done": [waiting.id], "refused": {}}
    assert terminal.inside("cancel", "--state", "pending", "--json").json["refused"] == {}
    assert terminal.inside("purge", "--older-than", "0s", "--json").json == {"purged": 2}
    migrated = terminal.inside("migrate", "--json").json
    assert migrated == {"store": f"sqlite:///{terminal.store}", "migrated": []}
    copy = str(terminal.folder / "copy.db")
    assert terminal.inside("backup", copy, "--json").json == {"file": copy}


def test_a_worker_says_in_json_that_it_serves(terminal) -> None:
    with terminal.worker("--name", "anna", "--json") as process:
        assert process.stdout is not None
        line = ""
        while not line.endswith("}\n"):
            line += process.stdout.readline()
        told = json.loads(line)
    assert (told["worker"], told["store"]) == ("anna", f"sqlite:///{terminal.store}")
    assert "shop_app.greet" in told["tasks"]


def test_a_shell_completes_commands_and_options(terminal) -> None:
    def complete(*words: str) -> str:
        given = {"_EFFECTLOG_COMPLETE": "bash_complete", "COMP_WORDS": " ".join(words)}
        return terminal(env=given | {"COMP_CWORD": str(len(words) - 1)}).out

    found = complete("effectlog", "r").split()
    assert found == [
        "plain,runs",
        "plain,reject",
        "plain,reconcile",
        "plain,resolve",
        "plain,resume",
        "plain,retry",
    ]
    assert "plain,--older-than" in complete("effectlog", "purge", "--o")


def test_the_help_loads_nothing_that_it_does_not_need() -> None:
    script = (
        "import sys; sys.argv = ['effectlog', '--help']; import effectlog.cli, contextlib\n"
        "with contextlib.suppress(SystemExit): effectlog.cli.main()\n"
        "print(' '.join(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    loaded = done.stdout.splitlines()[-1].split()
    assert "Every day:" in done.stdout
    assert not {"asyncio", "msgspec", "wrapt", "sqlite3", "logging", "effectlog.log"} & set(loaded)


@not_on_windows("Windows doesn't count the processor time of children")
def test_the_help_answers_at_once() -> None:
    """In processor time, and beside a program that only imports the log, so that no machine is too slow."""
    import resource

    def cost(*arguments: str) -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run([sys.executable, *arguments], check=True, capture_output=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    helping = min(cost("-m", "effectlog", "--help") for _ in range(3))
    assert helping < cost("-c", "import effectlog.log")
