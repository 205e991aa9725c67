"""Danger: a loop uses one key for all items, catches the error, and succeeds with only its first item."""

from __future__ import annotations

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.providers import Providers, answer, current, providers, question_of, send, task

from effectlog import (
    EffectLog,
    EffectLogWarning,
    RunFailed,
    blocking,
    effect,
    fact,
    signal,
    sleep,
)
from effectlog._core.decorators import registry

__all__ = ["providers"]

PEOPLE = ("ann", "bob", "cy")


@effect(key="refund")
def refund() -> None:
    current.request("refund")


@effect(key="charge", undo=refund)
def charge() -> None:
    current.request("charge")


def mail(to: str) -> str:
    return current.request(to)


async def mail_async(to: str) -> str:
    return current.request(to)


class Code:
    """An effect whose declaration a deploy replaces."""

    def __init__(self, function: Any, **options: Any) -> None:
        self.function, self.options = function, {"name": uuid.uuid4().hex, **options}
        self.deploy(key="mail")

    def deploy(self, **options: Any) -> None:
        for number, declared in list(registry._effects.items()):  # An error's frames may keep the old code.
            if declared.spec.name == self.options["name"]:
                del registry._effects[number]
        self.mail = effect(**self.options | options)(self.function)


def in_a_loop(code: Code) -> Any:
    def sells() -> None:
        charge()
        for to in PEOPLE:
            with suppress(Exception):
                code.mail(to)

    return sells


def in_a_pool(code: Code) -> Any:
    def sells() -> None:
        charge()
        with ThreadPoolExecutor(1) as pool:
            for to in PEOPLE:
                pool.submit(code.mail, to)

    return sells


def in_a_gather(code: Code) -> Any:
    async def sells() -> None:
        await asyncio.to_thread(charge)
        await asyncio.gather(*map(code.mail, PEOPLE), return_exceptions=True)

    return sells


async def failure_of(log: EffectLog, sells: Any, match: str) -> Any:
    """Execute a task until it fails, check that no undo follows, and return its run."""
    with pytest.raises(RunFailed, match=match) as failed:
        await log.run(sells)
    assert "has failed without an undo" in str(failed.value)
    assert [run.state for run in await log.list_runs()] in (["failed"], ["failed"] * 2)
    return await log.get_run(failed.value.run_id)


@pytest.mark.parametrize("key", ["mail:{to}", lambda to: "mail" if to == "ann" else f"mail:{to}"])
@pytest.mark.parametrize("way", [in_a_loop, in_a_pool, in_a_gather])
async def test_other_arguments_fail_the_run_and_the_advised_key_finishes_it(
    log: EffectLog, providers: Providers, way: Any, key: Any
) -> None:
    code = Code(mail_async if way is in_a_gather else mail)
    sells = task(way(code), key="order", on_failure="undo")
    run = await failure_of(log, sells, "different value for to")
    assert providers.applied == ["charge", "ann"]
    await run.retry()  # Without a change, the replayed first call uses the key too.
    await failure_of(log, sells, "different value for to")
    code.deploy(key=key)
    await run.retry()
    await log.run(sells)
    assert sorted(providers.requests.elements()) == ["ann", "bob", "charge", "cy"]


async def test_the_advised_rejection_finishes_a_run_whose_new_key_proves_nothing(
    log: EffectLog, providers: Providers
) -> None:
    def local(to: str) -> str:
        return current.request(to)

    sells = task(in_a_loop(code := Code(local)), key="order")
    run = await failure_of(log, sells, "reject a retry's question")
    code.deploy(key="mail:{to}")
    await run.retry()
    await answer(log, "reject", await question_of(log, sells))
    await log.run(sells)
    assert providers.applied == ["charge", *PEOPLE]


@allows("key-reused")
async def test_the_advised_ignore_finishes_the_run(log: EffectLog, providers: Providers) -> None:
    sells = task(in_a_loop(code := Code(mail)), key="order")
    run = await failure_of(log, sells, "ignore=")
    code.deploy(key="mail", ignore="to")
    await run.retry()
    await log.run(sells)
    assert providers.applied == ["charge", "ann"]


@pytest.mark.parametrize("error", [PermissionError, ConnectionRefusedError, TimeoutError])
async def test_a_failed_first_call_has_used_its_key_too(
    log: EffectLog, providers: Providers, error: type[Exception]
) -> None:
    providers.errors["ann"] = [error()]
    code = Code(mail, final=PermissionError, not_applied=ConnectionRefusedError, in_doubt="resend")
    await failure_of(log, task(in_a_loop(code)), "different value for to")
    assert providers.requests == {"charge": 1, "ann": 1}


async def test_another_function_under_a_used_key_fails_the_run(log: EffectLog, providers: Providers) -> None:
    def sells() -> None:
        charge()
        with suppress(Exception):
            effect(key="charge")(mail)("ann")

    await failure_of(log, task(sells, on_failure="undo"), "a key of its own")
    assert providers.applied == ["charge"]


async def test_the_caller_of_such_a_run_is_not_undone_and_finishes(
    log: EffectLog, providers: Providers
) -> None:
    code = Code(mail)
    mails = task(lambda: [code.mail(to) for to in PEOPLE], key="mails")

    def sells() -> None:
        charge()
        mails()

    await failure_of(log, outer := task(sells, key="order", on_failure="undo"), "different value for to")
    code.deploy(key=lambda to: "mail" if to == "ann" else to)
    for run in await log.list_runs():
        await (await log.get_run(run.id)).retry()
    await log.run(outer)
    assert providers.applied == ["charge", *PEOPLE]


async def test_a_duplicate_among_the_recipients_gets_the_result(log: EffectLog, providers: Providers) -> None:
    with pytest.warns(EffectLogWarning, match="key-reused"):
        sent = await log.run(task(lambda: [send(to) for to in ("ann", "bob", "ann")]))
    assert (sent, providers.applied) == (["ann", "bob", "ann"], ["ann", "bob"])


async def test_a_repeat_after_an_error_is_sent(log: EffectLog, providers: Providers) -> None:
    def insists() -> str:
        with suppress(ConnectionRefusedError):
            send("ann")
        return send("ann")

    providers.down("ann")
    assert (await log.run(task(insists)), providers.requests) == ("ann", {"ann": 2})


# --- Waits and facts ----------------------------------------------------------------------------------------


@signal(key="reply")
def reply() -> str:
    raise NotImplementedError


WAITS = {
    "fact": lambda key: fact(key, uuid.uuid4),
    "sleep": lambda key: blocking.sleep(key, 0),
    "deadline": lambda key: reply.within(key, 0.01),
}


@pytest.mark.parametrize("wait", WAITS)
async def test_a_waits_reused_key_fails_the_run_and_the_advised_keys_finish_it(
    log: EffectLog, providers: Providers, wait: str
) -> None:
    keys = dict.fromkeys(PEOPLE, "round")

    def sells() -> None:
        charge()
        for to in PEOPLE:
            with suppress(Exception):
                WAITS[wait](keys[to])
                send(to)

    run = await failure_of(log, outer := task(sells, key="order", on_failure="undo"), "Keep the first one's")
    assert providers.applied == ["charge", "ann"]
    keys |= {to: f"round {to}" for to in PEOPLE[1:]}
    await run.retry()
    await log.run(outer)
    assert providers.applied == ["charge", *PEOPLE]


async def test_a_gather_cannot_swallow_a_sleeps_reused_key(log: EffectLog) -> None:
    async def waits() -> None:
        await asyncio.gather(sleep("pause", 0), sleep("pause", 0), return_exceptions=True)

    await failure_of(log, task(waits), "was used before")


async def test_a_fact_whose_function_has_raised_may_be_tried_again(
    log: EffectLog, providers: Providers
) -> None:
    answers = [ConnectionRefusedError(), "1.08"]

    def read() -> str:
        if isinstance(found := answers.pop(0), Exception):
            raise found
        return found

    def converts() -> str:
        try:
            rate = fact("rate", read)
        except ConnectionRefusedError:
            rate = fact("rate", read)
        providers.interrupt()
        return rate

    assert await log.run(task(converts)) == "1.08"
