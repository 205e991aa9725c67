"""Danger: declined cards keep an alert red, or hide the one order that needs a person."""

from __future__ import annotations

import asyncio
import dataclasses
import shlex
from contextlib import suppress

import pytest
from support.obedient_user import COMMAND

from effectlog import Retry, RunFailed, current_log, durable_task, effect

down = {"receipt"}
sent: list[str] = []


@effect(key="{what}", in_doubt="resend", final=LookupError, not_applied=ConnectionRefusedError)
async def send(what: str, how: str) -> None:
    sent.append(what)
    if how != "down" or down:
        raise {"declined": LookupError, "down": ConnectionRefusedError, "lost": TimeoutError}[how](how)


@effect(key="reserve")
async def reserve() -> None: ...


@durable_task(key="pay:{order}", ignore=["how"])
async def pay(order: int, how: str) -> None:
    await send("charge", how)


@durable_task(key="pack:{order}")
async def pack(order: int) -> None: ...


@durable_task(key="order:{order}", retry=Retry(max_attempts=1))
async def sell(order: int, how: str, first: str = "") -> None:
    if first == "reserve":
        await reserve()
    elif first == "enqueue":
        await current_log().enqueue(pack, order)
    await (pay(order, how) if first == "inner" else send("charge", how))


@pytest.fixture(params=["sqlite", "postgresql"])
def there(terminal, request):
    down.add("receipt")
    sent.clear()
    if request.param == "sqlite":
        return terminal
    return dataclasses.replace(terminal, url=request.getfixturevalue("postgres_database"))


async def fail(log, orders, *how: str) -> None:
    async def one(order: int) -> None:
        with suppress(RunFailed):
            await log.run(sell, order, *how)

    await asyncio.gather(*map(one, orders))


@pytest.mark.gate_runs("sqlite")
async def test_any_number_of_declines_passes_and_hides_no_half_done_order(there) -> None:
    async with there.log() as log:
        await fail(log, [0], "declined", "reserve")
        await fail(log, range(1, 221), "declined")
        (half_done,) = await log.list_runs(idempotency_key="order:0")
        found = there.inside("doctor")
        assert found.code == 1
        assert f"For run {half_done.id}: It has applied effect 'reserve'" in found.out
        assert "The count includes 220 declines" in found.out
        await log.erase([half_done.id])
    found = there.inside("doctor", "--json")
    assert (found.code, found.json["problems"]) == (0, [])
    assert sum(found.json["dead_letters"].values()) == 220


@pytest.mark.parametrize(("first", "code"), [("inner", 0), ("enqueue", 1)])
async def test_the_runs_that_an_order_has_made_count_too(there, first, code) -> None:
    async with there.log() as log:
        await fail(log, [1], "declined", first)
    problems = there.inside("doctor", "--json").json["problems"]
    assert sum("dead letter" in problem for problem in problems) == code
    assert not [problem for problem in problems if "new key" in problem]


async def test_the_command_for_many_retries_only_the_runs_that_were_advised_to(there) -> None:
    async with there.log() as log:
        await fail(log, range(3), "down")
        await fail(log, range(3, 6), "declined")
        await fail(log, [6], "lost")
        found = there.inside("doctor")
        assert "A retry may send 1 effect in doubt again" in found.out
        (many,) = [command for command in COMMAND.findall(found.out) if " retry --state " in command]
        assert there.inside(*shlex.split(many)[1:]).out.endswith("3 runs retried\n")
        down.clear()
        sent.clear()
        await fail(log, range(3), "down")
        assert (len(await log.list_runs(state="succeeded")), len(sent)) == (3, 3)


async def test_the_command_for_many_names_the_worker_that_then_sends_each_request_once(there) -> None:
    async with there.log() as log:
        await fail(log, range(3), "down")
        _, advice = there.inside("doctor").out.split("With a worker running")
        down.clear()
        sent.clear()
        async with log.worker():
            assert there.inside(*shlex.split(COMMAND.findall(advice)[0])[1:]).code == 0
            for run in await log.list_runs():
                await (await log.get_run(run.id)).result(timeout=20)
        assert len(sent) == 3
