"""Danger: support looks for an order, and finds nothing, or another customer's order."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import pytest
from support.chosen_ids import erased, orders
from support.page_shop import greet

from effectlog import EffectLog
from effectlog._tools.operator import run_search
from effectlog.store.sql import reads

if TYPE_CHECKING:
    import httpx
    from playwright.async_api import Page

    Desk = Callable[..., httpx.AsyncClient]
    Visit = Callable[..., Awaitable[Page]]

pytestmark = pytest.mark.asyncio(loop_scope="session")
on_both = pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)


async def find(page: Page, text: str) -> list[str]:
    await page.get_by_role("searchbox").fill(text)
    await page.get_by_role("button", name="Find").click()
    return await listed(page)


async def listed(page: Page) -> list[str]:
    return await page.locator("td.title").all_inner_texts()


@pytest.mark.gate_runs("postgres")
@on_both
async def test_an_order_number_finds_its_order_and_opens_no_other(
    log: EffectLog, site: str, visit: Visit
) -> None:
    (other,) = await orders(log, "order:1034", id_ends="ffff1195")
    page = await visit(site)
    assert await find(page, "1195") == []
    assert "this may be another order: order:1034" in await page.inner_text("main")
    await orders(log, *(f"order:{number}" for number in range(1190, 1200)))
    assert await find(page, "1195") == ["order:1195"]
    assert "Found by part of the key: 1 run." in await page.inner_text("main")
    for typed in ("ffff1195", "…1195", other, "ORDER:1034"):
        await find(page, typed)
        assert page.url.endswith(other), typed


@pytest.mark.gate_runs("sqlite", "postgres")
@on_both
async def test_a_part_matches_as_people_type_it(log: EffectLog, site: str, visit: Visit) -> None:
    keys = [
        "sale:50%",
        "sale:500",
        "a_b:1",
        "axb:1",
        "to:O'Neil",
        'say:"hi"',
        "dir:a\\b",
        "for:Müller",
        "для:Юля",
    ]
    await orders(log, *keys, "order:A-42", "cafe\u0301:7", "<b>bold</b>")
    page = await visit(site)
    for typed, key in {
        "50%": "sale:50%",
        "%": "sale:50%",
        "a_b": "a_b:1",
        "o'neil": "to:O'Neil",
        '"hi"': 'say:"hi"',
        "\\": "dir:a\\b",
        "MÜLLER": "for:Müller",
        "юля": "для:Юля",
        " a\u201342\u00a0": "order:A-42",
        "order A-42": "order:A-42",
        "CAFÉ": "cafe\u0301:7",
        "<b>": "<b>bold</b>",
        "#500": "sale:500",
    }.items():
        assert await find(page, typed) == [key], typed


async def test_a_search_offers_no_filter_or_bulk_action_that_would_ignore_it(
    log: EffectLog, site: str, visit: Visit
) -> None:
    await orders(log, "acme:1", "acme:2", "globex:1")
    page = await visit(f"{site}runs?find=acme&state=pending")
    assert await listed(page) == ["acme:2", "acme:1"]
    assert await page.locator("form.filters, a[href*='/cancel?'], a[href*='/retry?']").count() == 0


async def test_the_page_says_what_has_matched_each_run(log: EffectLog, site: str, visit: Visit) -> None:
    await log.enqueue(greet.with_options(idempotency_key="welcome", correlation_id="4711"), "Ann")
    page = await visit(site)
    assert await find(page, "4711") == ["welcome"]
    assert "Found by correlation id: 1 run." in await page.inner_text("main")
    await orders(log, "order:4711", "4711")
    assert await find(page, "4711") == ["4711", "welcome", "order:4711"]
    said = await page.inner_text("main")
    for line in ("key: 4711.", "correlation id: welcome.", "part of the key: order:4711."):
        assert f"Found by {line}" in said
    assert len(await find(page, "ffffffff")) == 2
    assert "Found by run id: 2 runs." in await page.inner_text("main")


@on_both
async def test_a_search_for_an_erased_key_says_so(log: EffectLog, site: str, visit: Visit) -> None:
    await erased(log, "order:A195")
    await orders(log, "order:7", id_ends="ffffa195")
    page = await visit(site)
    for typed in ("order:A195", "a195"):
        assert await find(page, typed) == []
        assert "with the key order:A195 was purged or erased" in await page.inner_text("main")
    await find(page, "order:8")
    assert "may have been purged or erased" in await page.inner_text("main")


@on_both
async def test_a_search_that_was_cut_short_says_so_and_can_go_on(
    log: EffectLog, site: str, visit: Visit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_search, "_SECONDS", 0)
    monkeypatch.setattr(reads, "_STRETCH", 4)
    ids = await orders(log, "old:1195", *(f"other:{number}" for number in range(9)), "new:1195")
    page = await visit(site)
    found = [await find(page, "1195")]
    while "The search was cut short" in await page.inner_text("main"):
        await page.get_by_role("link", name="Search older runs").click()
        found.append(await listed(page))
    assert found == [["new:1195"], [], ["old:1195"]]
    for whole in ("old:1195", ids[0]):
        await find(page, whole)
        assert page.url.endswith(ids[0])


async def test_many_matches_come_in_pages_from_the_newest(log: EffectLog, site: str, visit: Visit) -> None:
    keys = [f"order:{number}" for number in range(70)]
    await orders(log, *keys)
    page = await visit(site)
    first = await find(page, "order")
    await page.get_by_role("link", name="Search older runs").click()
    assert first + await listed(page) == keys[::-1]


async def test_only_a_visitor_who_may_list_the_runs_may_search(log: EffectLog, desk: Desk) -> None:
    await orders(log, "order:1195")
    await erased(log, "gone:1195")
    client = desk(lambda _, action, name: "bo" if name == "page.greet" else None)
    for typed in ("1195", "order:1195", "gone:1195"):
        answer = await client.get("/runs", params={"find": typed})
        assert (answer.status_code, "1195" in answer.text) == (403, False)


@on_both
async def test_writes_and_pages_go_on_during_a_search(
    log: EffectLog, desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_search, "_SECONDS", 600)
    monkeypatch.setattr(reads, "_STRETCH", 0)
    await orders(log, *(f"order:{number}" for number in range(3000)))
    client = desk()
    searching = asyncio.create_task(client.get("/runs", params={"find": "absent"}))
    run = await log.enqueue(greet, "Ann")
    assert (await client.get(f"/runs/{run.id}")).status_code == 200
    assert not searching.done()
    monkeypatch.setattr(reads, "_STRETCH", 3000)
    assert "cut short" not in (await searching).text
