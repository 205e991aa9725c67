"""Danger: a listing names a run only by an id that nobody knows, or shows its key to the wrong visitor."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from support.page_shop import finish, fulfil, greet, pay_out, ship
from support.polling import eventually
from support.terminal import Terminal

from effectlog import EffectLog, RunState, current_log, durable_task

if TYPE_CHECKING:
    import httpx

    Desk = Callable[..., httpx.AsyncClient]

pytestmark = pytest.mark.asyncio(loop_scope="session")


@durable_task(name="listed.batch")
async def batch() -> str:
    child = await current_log().enqueue(fulfil.with_options(idempotency_key="key-of-child"), "C")
    return await child.result()


async def waiting_batch(log: EffectLog) -> str:
    run = await log.enqueue(batch.with_options(idempotency_key="key-of-batch"))

    async def is_stuck() -> bool:
        return {one.state for one in await log.list_runs()} == {RunState.WAITING, RunState.HELD}

    async with log.worker(tasks=[batch, fulfil]):
        await eventually(is_stuck)
    return run.id


async def test_every_listing_with_a_runs_id_has_its_key(
    log: EffectLog, desk: Desk, store: str, tmp_path: Path
) -> None:
    parent = await waiting_batch(log)
    asks = await log.enqueue(pay_out.with_options(idempotency_key="key-of-payout"), "DE1", 5)
    dead = await log.enqueue(ship.with_options(idempotency_key="key-of-parcel"), "P", "refused")
    await finish(log, asks, dead)
    await log.enqueue(greet.with_options(idempotency_key="key-of-greeting"), "Ann")
    keys = {run.id[-8:]: str(run.idempotency_key) for run in await log.list_runs()}

    def check(name: object, text: str) -> None:
        named = [key for end, key in keys.items() if end in text]
        assert named, (name, text)
        assert [key for key in named if key not in text] == [], (name, text)

    client = desk(extra_actions=["erase"])
    for path in ("/", "/runs", "/runs?find=key-of", "/doubts", f"/runs/{parent}", f"/runs/{dead.id}/erase"):
        check(
            path,
            re.sub(
                "<[^>]*>", " ", re.sub(r'<a [^>]*title="([^"]*)">', r"\1 ", (await client.get(path)).text)
            ),
        )
    terminal = Terminal(tmp_path, store)
    for words in (
        ["runs"],
        ["questions"],
        ["doubts"],
        ["doctor"],
        ["show", parent],
        ["show", parent, "--tree"],
        ["show", "0"],  # It lists the ids that begin so.
        ["erase", dead.id, parent],
        ["undo", "--task", "page.ship", "--by", "me"],
        ["retry", "--task", "page.ship"],
        ["cancel", "--state", "pending"],
        ["cancel", parent, "--tree"],
        ["resolve", "--not-applied", "--effect", "charge", "--by", "me"],
    ):
        done = terminal.inside(*words)
        check(words, done.out + done.err)


async def test_a_visitor_who_may_see_only_the_parent_gets_no_key_of_its_child(
    log: EffectLog, desk: Desk
) -> None:
    parent = await waiting_batch(log)
    page = await desk(lambda _, action, name: "bo" if name == "listed.batch" else None).get(f"/runs/{parent}")
    assert (page.status_code, "key-of-batch" in page.text, "key-of-child" in page.text) == (200, True, False)
