"""Danger: the page pauses or erases what the application never allowed, or what its form didn't show."""

from __future__ import annotations

import re
from html import unescape

import pytest
from support.paused_bank import BANK, NAME, goes_down, parked, pays

from effectlog import ConfigurationError
from effectlog.ui import asgi

pytestmark = pytest.mark.asyncio(loop_scope="session")
BOTH = ("erase", "pause_destination")


async def text_at(client, path: str) -> str:
    return unescape(re.sub(r"<[^>]+>", "", (await client.get(path)).text))


async def buttons(client) -> dict[str, str]:
    """The links of the bank's buttons on Limits, by their label."""
    found = re.findall(r'href="([^"]+)">(\w+)<span[^>]+> ([^<]+)', (await client.get("/limits")).text)
    return {label: link for link, label, name in found if unescape(name) == NAME}


async def form_at(client, path: str) -> dict[str, str]:
    return dict(re.findall(r'name="(\w+)" value="([^"]*)"', (await client.get(path)).text))


async def submit(client, path: str):
    return await client.post(path, data=await form_at(client, path))


async def paused_by(log) -> str | None:
    return next(limit.paused_by for limit in await log.list_limits() if limit.name == NAME)


async def test_a_pause_shows_on_every_page_until_it_is_resumed(log, desk):
    client = desk(extra_actions=BOTH)
    await log.run(pays)
    assert (await submit(client, (await buttons(client))["Pause"])).status_code == 303
    run_id = await parked(log)
    for path in ("/", "/limits", "/runs", f"/runs/{run_id}"):
        text = await text_at(client, path)
        assert NAME in text
        assert "paused by ann" in text
        assert not re.search(r"Nothing needs|until \d", text)
    assert set(await buttons(client)) == {"Resume"}
    await goes_down(log)
    assert f"{NAME} is paused automatically, down since" in await text_at(client, "/")
    assert set(await buttons(client)) == {"Pause", "Resume"}
    await submit(client, (await buttons(client))["Resume"])
    assert "is paused" not in await text_at(client, "/")
    async with log.worker(tasks=[pays]):
        assert await (await log.get_run(run_id)).result(timeout=30) == "paid"


async def test_an_old_form_does_not_end_the_pause_of_another_operator(log, desk):
    client = desk(extra_actions=BOTH)
    await goes_down(log)
    link = (await buttons(client))["Resume"]
    form = await form_at(client, link)
    await log.pause_destination(BANK, by="bob")
    assert ((await client.post(link, data=form)).status_code, await paused_by(log)) == (409, "bob")
    assert (await client.post("/limits/pause?id=gone")).status_code == 404


async def test_pausing_needs_the_switch_and_the_permission_for_that_name(log, desk):
    await goes_down(log)
    allowed = desk(extra_actions=BOTH)
    denied = desk(lambda _, *asked: None if asked == (BOTH[1], NAME) else "ann", extra_actions=BOTH)
    for client in (desk(), desk(extra_actions=["erase"]), denied):
        assert not await buttons(client)
        for link in (await buttons(allowed)).values():
            assert (await client.get(link)).status_code == 403
            assert (await client.post(link, data=await form_at(allowed, link))).status_code == 403
    assert len(await buttons(allowed)) == 2


async def test_a_mistyped_switch_is_refused(log):
    for wrong in ("erase", ["pause"], True):
        with pytest.raises(ConfigurationError, match="a list of 'erase' or 'pause_destination'"):
            asgi(log, lambda *_: "ann", extra_actions=wrong)
