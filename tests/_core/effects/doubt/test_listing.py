"""Danger: after an outage 300 payments are in doubt, and only who knows the ids of their runs finds them."""

from __future__ import annotations

import asyncio
import timeit
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.platforms import QUOTE
from support.polling import eventually, eventually_sync
from support.terminal import Terminal

from effectlog import (
    ConfigurationError,
    Destination,
    DoubtRecord,
    EffectLog,
    Retry,
    Run,
    durable_task,
    effect,
)

pytestmark = allows("no-key")

BANK = Destination("bank/v2", account="live", look_up="search for the reference", retention=3600)
OTHER = BANK.replace(account="test")


class LostError(Exception):
    pass


@effect(key="pay:{number}", destination=BANK, in_doubt="hold", name="found.pay")
def pay(number: int) -> str:
    raise LostError("no answer")


@effect(key="try:{number}", destination=OTHER, name="found.try_out")
def try_out(number: int) -> str:
    raise LostError("no answer")


@effect(key="mail:{number}", name="found.mail")
async def mail(number: int, begun: asyncio.Event | None = None) -> str:
    await asyncio.sleep(600)
    return "sent"


@durable_task(name="found.settle")
def settle(number: int) -> str:
    return pay(number)


@durable_task(name="found.test", retry=Retry(delay=300))
def tries(number: int) -> str:
    return try_out(number)


@durable_task(name="found.busy")
async def busy(number: int) -> str:
    return await mail(number)


async def in_state(run: Run[Any], state: str) -> None:
    await eventually(
        run.record,
        lambda record: record.state == state and (state != "running" or record.effects),
        timeout=20,
    )


def keys(doubts: list[DoubtRecord]) -> list[str]:
    return [doubt.effect.key for doubt in doubts]


async def test_every_doubt_of_every_run_is_listed_with_its_safe_choices(each_store: str) -> None:
    async with EffectLog(each_store) as log:
        assert await log.list_doubts() == []
        async with log.worker() as worker:
            for number in range(3):
                await in_state(await log.enqueue(settle, number), "held")
            later = datetime.now(UTC)
            tried = await log.enqueue(tries, 3)
            await eventually(
                tried.record, lambda record: record.attempts and record.state == "pending", timeout=20
            )
            executed = await log.enqueue(busy, 4)
            await in_state(executed, "running")
            found = await log.list_doubts()
            assert keys(found) == ["pay:0", "pay:1", "pay:2", "try:3"], (
                "oldest first, and none that is executed"
            )
            await worker.release()
        held, retried = found[0], found[-1]
        assert (held.state, held.policy, held.next_look) == ("held", "hold", None)
        assert (held.effect.error and held.effect.error.message, held.account) == ("no answer", "live")
        assert [(choice.answer, choice.safe) for choice in held.choices] == [
            ("applied", True),
            ("not_applied", True),
            ("new_operation", False),
        ]
        assert held.choices[1].safe_until == held.first_request + timedelta(minutes=54)
        assert retried.next_look is not None
        assert retried.next_look > datetime.now(UTC) + timedelta(minutes=4)

        assert keys(await log.list_doubts(destination="bank")) == keys(found)
        assert keys(await log.list_doubts(destination="bank/v2")) == keys(found)
        assert keys(await log.list_doubts(destination="ban")) == []
        assert keys(await log.list_doubts(destination="bank/v2/test")) == ["try:3"]
        assert keys(await log.list_doubts(destination=BANK, effect="pay")) == keys(found)[:3]
        assert await log.list_doubts(effect="ay") == []
        assert keys(await log.list_doubts(before=later)) == keys(found)[:3]
        assert await log.list_doubts(before=timedelta(hours=1)) == []


async def test_paging_continues_after_the_cursors_doubt_is_resolved(each_store: str) -> None:
    from effectlog import Applied

    async with EffectLog(each_store) as log, log.worker():
        for number in range(5):
            await in_state(await log.enqueue(settle, number), "held")
        first = await log.list_doubts(limit=2)
        await log.resolve(first[-1].run_id, first[-1].effect.key, Applied("paid"), by="ann")
        second = await log.list_doubts(limit=2, after=first[-1].place)
        last = await asyncio.to_thread(log.sync.list_doubts, after=second[-1].place)
        assert keys(first + second + last) == [f"pay:{number}" for number in range(5)]
        with pytest.raises(ConfigurationError, match="place of one that was listed"):
            await log.list_doubts(after=first[-1].run_id)


async def test_the_doubts_command_prints_the_same_resolve_commands_as_show(
    tmp_path: Path, each_store: str
) -> None:
    async with EffectLog(each_store) as log, log.worker():
        for number in range(2):
            await in_state(await log.enqueue(settle, number), "held")
        doubts = await log.list_doubts()
    terminal = Terminal(tmp_path, each_store)
    listed = terminal.inside("doubts", "--destination", "bank/v2/live", "--limit", "1")
    assert listed.code == 0, listed.err
    shown = terminal.inside("show", doubts[0].run_id).out
    commands = [line for line in listed.out.splitlines() if "effectlog resolve" in line]
    assert len(commands) == 3
    assert set(commands) <= set(shown.splitlines())
    assert listed.err.startswith("1 of 2 doubts shown (2 of ")
    assert f"--after {QUOTE}{doubts[0].place}{QUOTE}" in listed.err
    rest = terminal.inside("doubts", "--after", doubts[0].place, "--json").json
    assert [doubt["effect"]["key"] for doubt in rest] == ["pay:1"]
    nothing = terminal.inside("doubts", "--effect", "mail").out
    assert nothing.startswith("no doubts match; other doubts: 2 of ")
    assert nothing.endswith(".pay at bank/v2/live\n"), "who has a name wrong must not take it for settled"


ROWS = 200_000


@pytest.mark.timed
def test_a_list_takes_no_longer_beside_many_settled_effects(path: str) -> None:
    import sqlite3

    with EffectLog(path) as log:
        run = log.sync.enqueue(settle, 1)
        with log.sync.worker():
            eventually_sync(lambda: run.record().state == "held")
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute(
                """
                INSERT INTO effectlog_effects (run_id, effect_key, name, operation_id, fingerprints, policy, state,
                    version, generation, requests, open_requests, executing, attempt, started_at, finished_at, result)
                WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
                SELECT 'run' || i, 'k', 'name', printf('%036d', i), '{}', 'hold', 'completed', 2, 0, 1, 0, '[]', 1,
                       i, i, x'31' FROM n
                """,
                (ROWS,),
            )
        assert keys(log.sync.list_doubts()) == ["pay:1"]
        assert min(timeit.repeat(log.sync.list_doubts, number=1, repeat=10)) < 0.02
