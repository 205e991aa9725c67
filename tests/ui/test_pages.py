"""Danger: somebody decides on a page about money, and the page showed something else than what is decided."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import TYPE_CHECKING

import httpx
import pytest
from starlette.routing import Mount
from support.page_shop import (
    charge,
    finish,
    first_id,
    fulfil,
    fulfil_many,
    greet,
    greet_all,
    pay_out,
    ship,
    thank,
)
from support.polling import eventually

from effectlog import EffectLog, durable_task, effect
from effectlog.ui import asgi

if TYPE_CHECKING:
    from playwright.async_api import Page

    Visit = Callable[..., Awaitable[Page]]

pytestmark = pytest.mark.asyncio(loop_scope="session")


ON_EACH_STORE = pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)


@pytest.mark.slow
@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_a_doubt_is_found_and_settled_from_the_first_screen(
    log: EffectLog, site: str, visit: Visit
) -> None:
    run = await log.enqueue(fulfil.with_options(idempotency_key="order:A-42"), "A-42")
    await finish(log, run)
    page = await visit(site)
    await page.get_by_role("link", name="Decide charge:A-42").click()
    await page.get_by_role("radio", name="It happened").check()
    await page.get_by_label("its result").fill('"ch_123"')
    await page.get_by_label("Evidence").fill("the provider's dashboard")
    await page.get_by_role("button", name="Store the decision").click()
    assert "decided by ann" in await page.inner_text("main")
    async with log.worker():
        assert await run.result(timeout=30) == "ch_123"
    (effect,) = (await run.record()).effects
    assert (effect.resolved_by, effect.evidence, effect.requests) == ("ann", "the provider's dashboard", 1)


@pytest.mark.slow
@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_a_payout_is_approved_as_it_was_read(log: EffectLog, site: str, visit: Visit) -> None:
    purpose = "7 to DE1, agreed with the CFO"
    run = await log.enqueue(pay_out, "DE89", 700, purpose)
    async with log.worker():
        await eventually(run.record, lambda record: record.state == "held")
        ann, eve = [await visit(site, who) for who in ("ann", "eve")]
        for page in (ann, eve):
            await page.get_by_role("link", name="Answer pay:DE89").click()
            assert await page.locator("blockquote q").all_inner_texts() == ["700", "DE89", purpose]
        await ann.get_by_role("button", name="Approve").click()
        assert "approved by ann" in await ann.inner_text("main")
        await eve.get_by_role("button", name="Reject").click()
        assert "approved by ann" in await eve.inner_text("[role=alert]")
        assert await run.result(timeout=30) == "paid 700"


@pytest.mark.slow
@pytest.mark.usefixtures("own_schedules")
async def test_a_schedule_that_is_paused_says_so_and_goes_on(log: EffectLog, site: str, visit: Visit) -> None:
    @durable_task(name="page.report", every="0 6 * * *")
    async def report(tick: datetime) -> str:
        return f"sent for {tick}"

    async with log.worker(tasks=[report]):
        page = await visit(f"{site}schedules")
        while await page.get_by_role("link", name="Pause page.report").count() == 0:
            await page.reload()
    for act, shown in (("Pause", "paused"), ("Resume", "0 6 * * *")):
        await page.get_by_role("link", name=f"{act} page.report").click()
        await page.get_by_role("button", name=f"{act} it").click()
        assert shown in await page.inner_text("main")
        (schedule,) = await log.list_schedules()
        assert schedule.paused is (act == "Pause")


@pytest.mark.slow
async def test_the_second_of_two_people_is_told_what_the_first_has_decided(
    log: EffectLog, site: str, visit: Visit
) -> None:
    run = await log.enqueue(fulfil, "B-1")
    await finish(log, run)
    resolve = f"{site}runs/{run.id}/resolve?effect={await first_id(run)}"
    pages = [await visit(resolve, who) for who in ("ann", "eve")]
    for page, choice in zip(pages, ("It happened", "It did not happen"), strict=True):
        await page.get_by_role("radio", name=choice).check()
        await page.get_by_label("its result").fill('"ch_1"' if choice == "It happened" else "")
        await page.get_by_role("button", name="Store the decision").click()
    told = await pages[1].inner_text("main")
    assert "It happened: decided by ann" in told
    assert (await run.record()).effects[0].resolved_by == "ann"


async def test_a_form_of_one_process_is_taken_by_another(log: EffectLog, store: str) -> None:
    """Several processes serve the page behind one address, and none knows what another has shown."""
    run = await log.enqueue(greet, "Ann")
    async with EffectLog(store, check_store=False) as other:
        clients = [
            httpx.AsyncClient(
                transport=httpx.ASGITransport(Mount("/shop/desk", asgi(opened, lambda *_: "ann"))),
                base_url="http://shop",
                headers={"Sec-Fetch-Site": "same-origin"},
            )
            for opened in (log, other)
        ]
        form = (await clients[0].get(f"/shop/desk/runs/{run.id}/cancel")).text
        fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form))
        done = await clients[1].post(f"/shop/desk/runs/{run.id}/cancel", data=fields)
        assert (done.status_code, done.headers["location"]) == (303, f"/shop/desk/runs/{run.id}")
        assert (await run.record()).state == "cancelled"
        for client in clients:
            await client.aclose()


@pytest.mark.slow
async def test_an_answer_that_is_no_json_decides_nothing(log: EffectLog, site: str, visit: Visit) -> None:
    run = await log.enqueue(fulfil, "B-2")
    await finish(log, run)
    page = await visit(f"{site}runs/{run.id}/resolve?effect={await first_id(run)}")
    await page.get_by_role("radio", name="It happened").check()
    await page.get_by_label("Evidence").fill("the bank's list")
    for typed, told in (("", "or null if it returned nothing"), ("'ch_123'", "A text needs quotes")):
        await page.get_by_label("its result").fill(typed)
        await page.get_by_role("button", name="Store the decision").click()
        assert told in await page.inner_text("[role=alert]")
        assert (await run.record()).effects[0].in_doubt
        assert await page.get_by_label("Evidence").input_value() == "the bank's list", (
            "nothing is typed twice"
        )


@pytest.mark.slow
@ON_EACH_STORE
async def test_the_dead_letters_of_one_cause_are_retried_and_no_others(
    log: EffectLog, site: str, visit: Visit
) -> None:
    outage = [await log.enqueue(ship, f"C-{number}", "gateway answered 502") for number in range(8)]
    other = await log.enqueue(ship, "C-9", "no such address")
    await finish(log, *outage, other)
    page = await visit(site)
    row = page.get_by_role("row").filter(has_text="gateway answered")
    await row.get_by_role("link", name="Retry").click()
    assert await page.inner_text("h1") == "Retry 8 runs?"
    late = await log.enqueue(ship, "C-10", "gateway answered 502")
    await finish(log, late)  # It failed after the page was made, and the eight were not retried by it.
    await page.get_by_role("button", name="Retry them").click()
    assert await page.inner_text("h1") == "Retry: 8 runs done"
    assert {(await run.record()).state for run in outage} == {"pending"}
    assert [(await run.record()).state for run in (other, late)] == ["failed", "failed"]


@pytest.mark.slow
async def test_a_run_that_moved_since_it_was_looked_at_is_not_cancelled(
    log: EffectLog, site: str, visit: Visit
) -> None:
    run = await log.enqueue(greet, "Ann")
    page = await visit(f"{site}runs/{run.id}/cancel")
    async with log.worker():
        await run.result(timeout=30)
    await page.get_by_role("button", name="Cancel it").click()
    assert "has moved since you looked: its state is succeeded" in await page.inner_text("main")


@pytest.mark.slow
@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_an_order_is_found_by_its_key_with_what_happened_to_it(
    log: EffectLog, site: str, visit: Visit
) -> None:
    run = await log.enqueue(fulfil.with_options(idempotency_key="order:D-7"), "D-7")
    await finish(log, run)
    page = await visit(site)
    await page.get_by_role("searchbox").fill("order:D-7")
    await page.get_by_role("button", name="Find").click()
    shown = await page.inner_text("main")
    assert "waits for a decision" in shown
    assert f"{charge.__name__}:D-7" in shown
    assert "held, on packer" in await page.inner_text(".timeline")
    (effect,) = (await run.record()).effects
    await page.get_by_role("searchbox").fill(effect.operation_id)  # What the bank's statement shows.
    await page.get_by_role("button", name="Find").click()
    assert page.url.endswith(run.id)
    await page.goto(f"{site}runs")
    assert f"in doubt: {effect.key}" in await page.inner_text("main")
    await page.goto(f"{site}runs/{run.id}/cancel")
    assert f"nothing is undone or paid back: {effect.key}" in await page.inner_text("main")


@pytest.mark.slow
async def test_a_run_leads_to_what_made_it_and_to_what_it_made(
    log: EffectLog, site: str, visit: Visit
) -> None:
    root = await log.enqueue(greet_all, ["Ann", "Bob"])
    async with log.worker():
        await root.result(timeout=30)
    (child, _) = await log.list_runs(task="page.greet")
    page = await visit(f"{site}runs/{root.id}")
    tree = page.get_by_role("region", name="Parent and child runs")
    lines = ["This run page.greet_all", f"{child.idempotency_key} page.greet"]
    shown = await tree.get_by_role("listitem").all_inner_texts()
    assert len(shown) == 3
    assert all(any(one.startswith(line) for one in shown) for line in lines), shown
    await tree.get_by_role("link", name=child.idempotency_key).click()
    shown = await tree.get_by_role("listitem").all_inner_texts()
    assert [one.split()[-2] for one in shown] == ["page.greet_all", "page.greet"]


@pytest.mark.slow
async def test_why_nothing_moves_is_said_where_somebody_looks(
    log: EffectLog, site: str, visit: Visit
) -> None:
    run = await log.enqueue(greet, "Ann")
    page = await visit(site)
    assert "No worker is alive" in await page.inner_text("main")
    async with log.worker(tasks=[ship]):
        await page.goto(f"{site}runs/{run.id}")
        while "No worker is alive" in await page.inner_text("main"):  # Until it has reported itself.
            await page.reload()
        assert "No worker knows it" in await page.inner_text("main")


@pytest.mark.slow
@effect(key="declined", final=ValueError)
async def declined() -> None:
    raise ValueError("no funds")


@durable_task
async def is_declined() -> None:
    await declined()


async def test_a_final_failure_is_worded_as_by_show(
    log: EffectLog, desk: Callable[..., httpx.AsyncClient]
) -> None:
    run = await log.enqueue(is_declined)
    await finish(log, run)
    for page in ("", f"/resolve?effect={await first_id(run)}"):
        assert 'class="state failed">failed permanently<' in (await desk().get(f"/runs/{run.id}{page}")).text


async def test_a_long_run_shows_its_doubt_and_last_effects_and_paginates_the_rest(
    log: EffectLog, desk: Callable[..., httpx.AsyncClient]
) -> None:
    run = await log.enqueue(fulfil_many, 600)
    await finish(log, run)
    client = desk()
    text = (await client.get(f"/runs/{run.id}")).text
    assert "601 effects: 600 completed, 1 in doubt" in text
    assert re.findall(r"<bdi>(?:charge|greet):(\w+)</bdi>", text) == ["first", *map(str, range(580, 600))]
    assert len(text) < 40_000
    whole, effects = f"/runs/{run.id}?all=effects", []
    for more in ("", "&from=501"):
        text = (await client.get(whole + more)).text
        effects += re.findall(r"<bdi>(?:charge|greet):(\w+)</bdi>", text)
        assert ("from=501" in text) is (not more)
    assert effects == ["first", *map(str, range(600))]
    for odd in ("0", "-1", "x", "9" * 5000):
        assert (await client.get(f"{whole}&from={odd}")).status_code == 200


@pytest.mark.slow
async def test_a_destination_that_asked_for_a_pause_is_named(log: EffectLog, site: str, visit: Visit) -> None:
    runs = [await log.enqueue(thank, order) for order in ("E-1", "E-2")]
    async with log.worker():
        for run in runs:
            await eventually(run.record, lambda record: record.attempts)
        page = await visit(f"{site}limits")
        row = page.get_by_role("row").filter(has_text="mailer")
        assert "paused" in await row.inner_text()
        await page.goto(f"{site}runs/{runs[1].id}")
        text = await page.inner_text("main")
        assert "Due in 10 min" in text
        assert "the destination asks for a pause" in text
