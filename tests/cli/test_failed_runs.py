"""Danger: a run raised, and nobody can see whether it was executed again, why it ended, or how to
have it again."""

from __future__ import annotations

import json

import pytest
import shop_app
from support.providers import fail_over, providers, send, task

from effectlog import Retry, RunFailed, durable_task, effect

__all__ = ["providers"]


class DeclinedError(Exception):
    """The bank says no, for good."""


@effect(key="declined", final=DeclinedError)
async def declined() -> str:
    raise DeclinedError("card 7 is closed")


@effect(key="wire", approval="Wire it?")
async def wire() -> str:
    return "wired"


@durable_task(retry=Retry(max_attempts=1))
async def pays_by(card: bool) -> str:
    return await (declined() if card else wire())


async def _ended(terminal, run_id, attempts):
    """Wait until the run has failed with so many attempts."""
    async with terminal.log() as log:
        run = await log.get_run(run_id)
        while (record := await run.record()).state != "failed" or len(record.attempts) < attempts:
            assert len(record.attempts) <= attempts


async def test_one_attempt_its_error_and_the_one_command_that_gives_another_round(terminal):
    enqueued = terminal("enqueue", "shop_app:fails", "[7]", "--json")
    assert enqueued.code == 0, enqueued.err
    run_id = json.loads(enqueued.out)["id"]
    with terminal.worker():
        await _ended(terminal, run_id, 1)
        (_, row) = terminal.inside("runs").out.splitlines()
        assert row.split()[:3] == [run_id, "failed", "shop_app.fails"]
        assert row.split()[5:7] == ["1", "0"], "one attempt, no request"
        assert row.endswith("ValueError: no 7")
        shown = terminal.inside("show", run_id).out
        assert "failed (a dead letter)" in shown
        assert 'raise ValueError(f"no {number}")' in shown
        command = shown.splitlines()[-1].split()
        assert command == ["effectlog", "retry", run_id]
        assert terminal(*command[1:]).code == 0
        await _ended(terminal, run_id, 2)
    async with terminal.log() as log:
        record = await (await log.get_run(run_id)).record()
    assert [attempt.outcome for attempt in record.attempts] == ["error", "error"]


async def test_by_default_a_run_that_raised_is_seen_to_wait_for_its_next_attempt(terminal):
    async with terminal.log() as log:
        run = await log.enqueue(shop_app.fails_thrice, 7)
        with terminal.worker():
            while (record := await run.record()).error is None:
                pass
            assert record.state == "pending"
            (_, row) = terminal("runs", env={"COLUMNS": "200"}).out.splitlines()
    assert row.split()[5] == "1"
    assert ", after ValueError: no 7" in row


@pytest.mark.parametrize("card", [True, False], ids=["failed for good", "rejected"])
async def test_nobody_is_told_to_retry_what_every_attempt_sees_again(terminal, card):
    async with terminal.log() as log:
        run = await log.enqueue(pays_by, card)
        async with log.worker():
            while not card and not await log.list_questions():
                pass
            if not card:
                await log.reject(run.id, "wire", by="ann", reason="too much")
            with pytest.raises(RunFailed) as failed:
                await run.result(20)
        assert "effectlog retry" not in str(failed.value)
        shown = terminal("show", run.id).out
        await run.retry()
        async with log.worker():
            with pytest.raises(RunFailed):
                await run.result(20)
    assert "effectlog retry" not in shown
    assert "Nothing was applied. To try other values" in shown


async def test_show_says_why_a_retry_leaves_an_effect_unsent(terminal, providers):
    providers.down("a", "receipt")
    async with terminal.log() as log:
        with pytest.raises(RunFailed) as failed:
            await log.run(task(lambda: (fail_over("a", "b"), send("receipt")), Retry(max_attempts=1)))
    shown = terminal.inside("show", failed.value.run_id).out
    assert "send:a\n  Its error is replayed, because the task went on to effect 'send:b'" in shown
    assert shown.count("A retry doesn't send it") == 1
