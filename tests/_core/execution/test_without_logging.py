"""Danger: a worker inside a web server fails a paid order, and without logging prints nothing."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
from support.on_each_store import reached
from support.own_log import log

from effectlog import Retry, RunFailed, RunHeld, current_log, durable_task, effect
from effectlog._base import user_warnings
from effectlog.store import commands as c

__all__ = ["log"]
logger = logging.getLogger("effectlog")


@durable_task(name="silent.fails", retry=Retry(max_attempts=2, max_crashes=1, delay=0))
async def fails() -> None:
    raise ValueError("no stock\nforged line")


@durable_task(name="silent.holds")
@effect(key="charge:ann", in_doubt="hold")
async def holds() -> None:
    raise TimeoutError


@contextmanager
def unconfigured() -> Iterator[pytest.MonkeyPatch]:
    """pytest adds its own handlers to the root logger for each phase of a test."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        yield patch


async def work(log, task) -> str:
    async with log.worker():
        run = await log.enqueue(task.with_options(idempotency_key="order:ann"))
        await reached(run, "failed", "held")
    return run.id


@pytest.mark.parametrize(("task", "words"), [(fails, "is a dead letter"), (holds, "is held for a decision")])
async def test_a_worker_prints_one_line_with_the_next_step(log, capsys, task, words):
    with unconfigured():
        run_id = await work(log, task)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("effectlog: ")
    assert words in line
    assert f" {run_id} --store" in line


@durable_task(name="silent.child", retry="caller")
async def child() -> None:
    raise ValueError("no stock")


@durable_task(name="silent.parent", retry="patient")
async def parent() -> str:
    return (await current_log().enqueue(child.with_options(idempotency_key="child"))).id


async def test_a_patient_tasks_enqueued_child_is_printed_because_no_caller_restarts_it(log, capsys):
    with unconfigured():
        async with log.worker():
            await reached(await log.get_run(await (await log.enqueue(parent)).result()), "failed")
    assert "of silent.child for 'child' has failed" in capsys.readouterr().err


async def test_a_takeover_that_fails_the_run_is_printed(log, capsys):
    run = await log.enqueue(fails)
    await log.run_service.engine.commit(c.Claim("gone", "gone", 0.001, (c.TaskLimit(("silent.fails",)),), 1))
    with unconfigured():
        async with log.worker():
            await reached(run, "failed")
    (line,) = capsys.readouterr().err.splitlines()
    assert "is a dead letter after crash 1" in line


@pytest.mark.parametrize("task", [fails, holds])
async def test_hidden_keys_stay_hidden(log, capsys, task):
    with unconfigured() as patch:
        patch.setattr(user_warnings, "show_effect_keys", False)
        await work(log, task)
    printed = capsys.readouterr().err
    assert ("(hidden)" in printed, ":ann" in printed) == (True, False)


@pytest.mark.parametrize("task", [fails, holds])
async def test_a_caller_gets_the_error_instead(log, capsys, task):
    with unconfigured(), suppress(RunFailed, RunHeld):
        await log.run(task)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("where", [logger, logging.root], ids=["effectlog", "root"])
async def test_any_handler_stops_the_line(log, capsys, where):
    with unconfigured() as patch:
        patch.setattr(where, "handlers", [*where.handlers, logging.NullHandler()])
        await work(log, fails)
    assert capsys.readouterr().err == ""


async def test_a_higher_level_stops_the_line(log, capsys, caplog):
    with caplog.at_level(logging.CRITICAL, "effectlog"), unconfigured():
        await work(log, fails)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("closed", [False, True], ids=["missing", "closed"])
async def test_a_worker_needs_no_standard_error(log, capsys, closed):
    (stream := io.StringIO()).close()
    with unconfigured() as patch:
        patch.setattr("sys.stderr", stream if closed else None)
        await work(log, fails)
    assert capsys.readouterr().out == ""
