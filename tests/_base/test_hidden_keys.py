"""Danger: a message is reworded, and ``effect_keys=False`` no longer finds the key in it."""

import asyncio
from datetime import UTC, datetime

import pytest
from support.hidden_keys import is_hidden
from support.own_log import log

from effectlog import (
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    SignalConflict,
    current_attempt,
    durable_task,
    effect,
    fact,
    signal,
    sleep,
    sleep_until,
)
from effectlog._base.printable import effect_command
from effectlog.blocking import sleep as blocking_sleep

__all__ = ["log"]

KEY = "ann@example.org"


@signal(key=KEY)
async def reply() -> str: ...


@effect(key="waits")
async def waits_inside() -> None:
    await reply()


@effect(key=lambda: f"{KEY} {object()}")
async def keyed_by_address() -> None: ...


async def forgets(*waits: object) -> None: ...


MISTAKES = {
    "write 'await sleep": lambda: forgets(sleep(KEY, 3)),
    "write 'await reply": lambda: forgets(reply(), sleep(KEY, 3)),
    "1 to 512 characters": lambda: fact(KEY * 100, int),
    "a memory address": keyed_by_address,
    "its key must be": lambda: fact(f"{KEY}\0", int),
    "was used before": lambda: [fact(KEY, int), fact(KEY, int)],
    "inside an effect": waits_inside,
    "would block": lambda: blocking_sleep(KEY, 1),
    "beside the body": lambda: asyncio.gather(reply()),
    "duration": lambda: sleep(KEY, -1),
    "timeout": lambda: reply.within(KEY, -1),
}


@durable_task(retry=Retry(max_attempts=1))
async def makes(mistake: str) -> None:
    await MISTAKES[mistake]()


@pytest.mark.parametrize("mistake", MISTAKES)
async def test_the_error_of_a_mistake_hides_its_key(log: EffectLog, mistake: str) -> None:
    with pytest.raises(RunFailed) as failed:
        await log.run(makes, mistake)
    assert mistake in failed.value.message
    assert is_hidden(KEY, failed.value.message)


@durable_task(retry=Retry(delay=0))
async def skips_its_marks() -> None:
    if current_attempt().number == 1:
        fact(KEY, int)
        await sleep_until(KEY, datetime.now(UTC))
        raise LookupError


async def test_unused_timers_and_facts_hide_their_keys(log: EffectLog) -> None:
    with pytest.warns(EffectLogWarning, match="did not ask") as warned:
        await log.run(skips_its_marks)
    assert str(warned[0].message).count(KEY) == 2
    assert is_hidden(KEY, warned[0].message)


async def test_a_refused_signal_hides_its_key(log: EffectLog) -> None:
    run = await log.enqueue(makes, "none")
    await run.send(KEY, "no", by="bob")
    with pytest.raises(SignalConflict) as refused:
        await run.send(KEY, "yes", by="bob")
    assert is_hidden(KEY, refused.value)


@pytest.mark.parametrize("verb", ["resolve", "send", "approve", "reject"])
def test_a_suggested_command_hides_its_key(verb: str) -> None:
    assert is_hidden(KEY, effect_command(verb, "01a", KEY, "--by YOU"))
