"""Danger: a table shows the beginning that all runs of a minute share, and a misspelt name finds nothing in
silence."""

from __future__ import annotations

import asyncio
import re

import pytest
import shop_app

from effectlog import RunHeld, durable_task, effect
from effectlog.cli import output

pytestmark = pytest.mark.usefixtures("people")


@pytest.fixture
def people(monkeypatch):
    """Output that is a terminal's."""
    monkeypatch.setattr(output, "is_terminal", lambda: True)


@pytest.fixture
def shop(request, terminal):
    if getattr(request, "param", "") == "postgres":
        return type(terminal)(terminal.folder, request.getfixturevalue("postgres_database"))
    return terminal


on_both = pytest.mark.parametrize("shop", ["sqlite", "postgres"], indirect=True)


@pytest.fixture
def runs(shop):
    """Runs of one moment: their ids begin alike."""
    with shop.log() as log:
        return [run.id for run in log.sync.enqueue_many(shop_app.greet, [("a",), ("b",), ("c",)])]


@on_both
def test_any_unique_end_or_beginning_of_an_id_names_a_run(shop, runs):
    shown = [line.split()[0] for line in shop.inside("runs").out.splitlines()[1:]]
    assert shown == [run_id[-8:] for run_id in reversed(runs)]
    for part in (runs[0][-8:], runs[0][-10:], runs[0][:-1], runs[0], runs[0][1:]):
        done = shop.inside("show", part)
        assert f"run         {runs[0]}" in done.out, (part, done.err)
    assert shop.inside("cancel", runs[0][-8:], runs[1][-8:]).out.splitlines() == [
        f"run {run_id} is cancelled" for run_id in runs[:2]
    ]
    assert shop.inside("retry", runs[0][-9:]).out == f"run {runs[0]} is pending again\n"
    assert runs[0][-8:] in shop.inside("runs", "--before", runs[1][-8:]).out
    assert shop.inside("runs", "--parent", runs[1][-8:]).out == "no runs\n"


def test_what_could_be_several_is_refused_and_told(shop, runs):
    beginning = runs[0][:8]
    done = shop.inside("cancel", beginning)
    assert done.code == 1
    assert done.err.startswith(f"effectlog: {beginning!r} is the beginning or end of several runs' ids: ")
    assert all(run_id in done.err for run_id in runs)
    assert {line.split()[1] for line in shop.inside("runs").out.splitlines()[1:]} == {"pending"}
    assert shop.inside("show", "").code == 1


@pytest.mark.parametrize("part", ["zzz", "%", "_" * 36, "\x00"])
def test_what_no_id_has_is_told(shop, runs, part):
    done = shop.inside("show", part)
    assert (done.code, done.out, done.err.count("\n")) == (1, "", 1)
    assert "no run" in done.err


async def test_a_held_run_is_resolved_by_the_end_of_its_id(terminal):
    async with terminal.log() as log, log.worker():
        run = await log.enqueue(shop_app.sell, "A-1")
        with pytest.raises(RunHeld) as held:
            await run.result(timeout=20)
    key = held.value.effect_keys[0]
    done = terminal.inside("resolve", run.id[-8:], key, "--applied", "5", "--by", "me")
    assert done.out == f"{key}: applied; run {run.id} is pending\n"


@on_both
def test_a_task_that_nobody_knows_is_told_with_near_names(shop, runs):
    for command in (["runs"], ["cancel"], ["retry"]):
        for near in ("greet", "shop_app.gret", "gret"):
            done = shop.inside(*command, "--task", near)
            assert done.code == 0
            # Beside what other files of this process have named greet.
            told = re.escape(f"no run and no worker knows a task {near!r}; did you mean ")
            assert re.search(rf"{told}.*\bshop_app\.greet\b", done.err), done.err
    assert shop.inside("runs", "--task", "shop_app.greet", "--state", "held").err == ""
    assert shop.inside("runs", "--task", "shop_app.fails").err == "", "this process declares it"
    far = shop.inside("runs", "--task", "qqq.xyzzy_42", "--json")
    assert far.json == []
    assert "no run and no worker knows a task 'qqq.xyzzy_42'; known tasks: " in far.err


async def test_a_running_run_says_since_when_where_and_in_what(terminal, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    begun, over = asyncio.Event(), asyncio.Event()

    @effect(key="charge:{order}")
    async def charge(order: str) -> None:
        begun.set()
        await over.wait()

    @durable_task(name="shown.sell")
    async def sell(order: str) -> None:
        await charge(order)

    async with terminal.log() as log, log.worker(tasks=[sell], name="anna"):
        run = await log.enqueue(sell, "A-1")
        await asyncio.wait_for(begun.wait(), 20)
        (line,) = (await asyncio.to_thread(terminal.inside, "runs", "--state", "running")).out.splitlines()[
            1:
        ]
        over.set()
        await run.result(timeout=20)
    assert re.fullmatch(
        rf"{run.id[-8:]} +running +shown.sell .* since \d+ m?s ago on anna, in charge:A-1", line
    )
    assert " since " not in terminal.inside("runs").out
