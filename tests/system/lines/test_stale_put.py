"""Danger: after an outage, an order ends at "paid" at the provider, although it was shipped."""

import asyncio

import pytest
from support.manual import read_page
from support.moved_time import DAY, MINUTE
from support.page_outage import Scene
from support.snippets import code_blocks

from effectlog import Retry, durable_task, effect
from effectlog.destinations import IDEMPOTENT

pytestmark = pytest.mark.slow
ORDERS = [f"A-{number}" for number in range(10)]


class Crm:
    """Keeps the last status that a PUT has delivered."""

    def __init__(self, provider):
        self.provider, self.statuses = provider, {}

    def put(self, order, status):
        self.provider.call("PUT", order)
        self.statuses[order] = status


async def after_an_outage(log, clock, provider, change):
    """Each order is paid during ten minutes of 503, and shipped just after them."""
    provider.go_down("503", DAY)
    async with log.worker():
        for order in ORDERS:
            await change(order, "paid")
        await clock.work(log, 10 * MINUTE, step=MINUTE)
        provider.up_at = clock.wall()  # No retry is due at this moment.
        for order in ORDERS:
            await change(order, "shipped")
        await clock.work(log, 0)
        await clock.work(log, step=5 * MINUTE)
    assert {run.state for run in await log.list_runs()} == {"succeeded"}


@pytest.mark.parametrize(("ordered", "last"), [(True, "shipped"), (False, "paid")])
async def test_the_last_put_is_the_newest_only_with_the_option(log, clock, provider, ordered, last):
    crm = Crm(provider)

    @durable_task(
        name="put",
        concurrency_key="{order}",
        ordered=ordered,
        retry=Retry.patient(delay=6 * MINUTE, max_delay=6 * MINUTE, jitter=0),
    )
    @effect(key="status", destination=IDEMPOTENT)
    def put(order: str, status: str) -> None:
        crm.put(order, status)

    await after_an_outage(log, clock, provider, lambda *change: log.enqueue(put, *change))
    assert crm.statuses == dict.fromkeys(ORDERS, last)


def recipe(log, clock, provider, monkeypatch, edits=()):
    (code,) = (
        one
        for one in code_blocks(read_page("reference/patient_retries.md"), "python")
        if "copy_status" in one
    )
    edits = {'print("PUT", order, statuses[order])': "crm.put(order, statuses[order])", **dict(edits)}
    page = Scene(log, clock, provider, monkeypatch).load("copies", code, edits)
    page.crm = Crm(provider)

    async def change(order, status):
        page.statuses[order] = status
        return await log.enqueue(page.copy_status, order)

    return page.crm, change


async def test_the_manuals_recipe_sends_the_newest_value_without_an_order(log, clock, provider, monkeypatch):
    crm, change = recipe(log, clock, provider, monkeypatch)
    await after_an_outage(log, clock, provider, change)
    assert crm.statuses == dict.fromkeys(ORDERS, "shipped")


@pytest.mark.parametrize(
    ("key", "last", "requests"), [("", "shipped", 2), ('key="order:{order}", ', "paid", 1)]
)
async def test_the_recipe_sends_a_second_change_only_without_a_run_key(
    log, clock, provider, monkeypatch, key, last, requests
):
    crm, change = recipe(log, clock, provider, monkeypatch, {"@durable_task(": f"@durable_task({key}"})
    async with log.worker(), asyncio.timeout(60):
        for status in ("paid", "shipped"):
            await (await change("A-1", status)).result()
    assert (crm.statuses, len(provider.requests["A-1"])) == ({"A-1": last}, requests)
