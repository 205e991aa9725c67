"""Danger: a deploy kills runs, or a worker starts and nobody can see what it serves."""

from __future__ import annotations

import re
import shutil
import signal
from typing import NamedTuple

import pytest
import shop_app
from support.on_each_store import asked
from support.polling import eventually_sync
from support.providers import answer
from support.terminal import Terminal


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
async def test_one_line_at_the_start_and_a_clean_end(terminal, number):
    process = terminal.start("worker", "shop_app", "--name", "night", "--concurrency", "3", "--lease", "9")
    line = process.stderr.readline()
    assert line.startswith("effectlog: worker night serves sqlite:///")
    assert terminal.store in line
    assert "shop_app.greet" in line
    process.send_signal(number)
    out, err = process.communicate(timeout=20)
    assert (process.returncode, out) == (0, "")
    assert "Traceback" not in err


async def test_a_second_signal_gives_the_run_back_without_using_an_attempt_up(terminal):
    begun = terminal.folder / "begun"
    with terminal.worker() as process:
        async with terminal.log() as log:
            run = await log.enqueue(shop_app.waits_kindly, str(begun))
            while not begun.exists():
                await run.record()
            process.send_signal(signal.SIGTERM)
            assert "draining" in process.stderr.readline()
            process.send_signal(signal.SIGTERM)
            process.wait(timeout=20)
            record = await run.record()
    assert record.state == "pending"
    assert [attempt.outcome for attempt in record.attempts] == ["released"]


def test_a_module_without_tasks_is_no_worker(terminal):
    (terminal.folder / "empty.py").write_text("")
    done = terminal("worker", "empty")
    assert done.code == 1
    assert "no task is declared" in done.err


# Danger: a task's file is edited between a kill and the restart, and its half-done run is
# stranded, or sends again what it had sent.

MODULE = """
import asyncio
from pathlib import Path
from effectlog import durable_task, effect

HERE = Path(__file__).parent


@effect(key="send:{what}")
def send(what: str) -> str:
    with (HERE / "sent").open("a") as file:
        file.write(what)
    return what


async def pause() -> None:
    while not (HERE / "go on").exists():
        await asyncio.sleep(0.01)


@durable_task
async def four() -> list[str]:
    first = [send("a"), send("b")]
    await pause()
    return [*first, send("c"), send("d")]
"""


class Edit(NamedTuple):
    """A change of the file, what the run returns then, what was sent in all, and what the worker says of
    it."""

    before: str
    after: str
    result: str
    sent: str
    told: tuple[str, ...] = ()
    is_held: bool = True


EDITS = {
    "an unrelated line": Edit("HERE =", "# A comment.\nLIMIT = 10\n\nHERE =", "abcd", "abcd", is_held=False),
    "an effect before": Edit('[send("a"),', '[send("new"), send("a"),', "newabcd", "abnewcd", ("send:a",)),
    "an effect between": Edit(
        '"), send("b")', '"), send("new"), send("b")', "anewbcd", "abnewcd", ("send:b",)
    ),
    "an effect less": Edit(', send("b")', "", "acd", "abcd", ("send:b",)),
    "another order": Edit('send("a"), send("b")', 'send("b"), send("a")', "bacd", "abcd", is_held=False),
    "another key": Edit('"send:{what}"', '"post:{what}"', "abcd", "abcd", is_held=False),
}


@pytest.fixture(scope="module")
def half_done(tmp_path_factory):
    """A folder whose worker was killed after two effects, for each edit to go on from a copy of it."""
    terminal = Terminal(tmp_path_factory.mktemp("half_done"))
    (terminal.folder / "edited.py").write_text(MODULE, encoding="utf-8")
    run_id = terminal("enqueue", "edited:four", "[]").out.strip()
    with terminal.log() as log:
        run = log.sync.get_run(run_id)
        with terminal.worker(module="edited"):
            eventually_sync(lambda: [effect.state for effect in run.record().effects] == ["completed"] * 2)
    return terminal.folder, run_id


@pytest.mark.slow
@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
async def test_what_was_sent_is_replayed_by_its_key_and_the_rest_follows_the_edit(tmp_path, half_done, edit):
    folder, run_id = half_done
    # Python would load the old bytecode after an edit that keeps the file's size and its second.
    bytecode = shutil.ignore_patterns("__pycache__")
    terminal = Terminal(shutil.copytree(folder, tmp_path / "shop", ignore=bytecode))
    path = terminal.folder / "edited.py"
    assert edit.before in MODULE
    path.write_text(MODULE.replace(edit.before, edit.after), encoding="utf-8")
    (terminal.folder / "go on").touch()
    with terminal.worker(module="edited") as restarted:
        async with terminal.log() as log:
            run = await log.get_run(run_id)
            if edit.is_held:
                await answer(log, "approve", *await asked(run))
            result = await run.result(20)
            record = await run.record()
        restarted.send_signal(signal.SIGTERM)
        told = restarted.communicate(timeout=20)[1]

    assert "".join(result) == edit.result
    assert (terminal.folder / "sent").read_text(encoding="utf-8") == edit.sent
    assert [attempt.outcome for attempt in record.attempts] == [
        "expired",
        *["held"] * edit.is_held,
        "succeeded",
    ]
    assert len(re.findall("WARNING effectlog: (?:run|effect) ", told)) == bool(edit.told) + edit.is_held, told
    assert all(f"'{key}'" in told for key in edit.told), told
