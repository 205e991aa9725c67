"""Danger: the page pauses or erases what the application never allowed, or what its form didn't show."""

from __future__ import annotations

import re
from html import unescape

import httpx
import pytest
from support.allowed_warnings import allows
from support.on_each_store import reached
from support.page_shop import greet
from support.paused_bank import BANK, NAME, goes_down, parked, pays
from support.polling import eventually
from support.terminal import Terminal

from effectlog import ConfigurationError, Retry, RunFailed, RunPurged, current_log, durable_task, effect
from effectlog.ui import asgi

pytestmark = [pytest.mark.asyncio(loop_scope="session"), allows("no-key")]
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
    form, headers = await form_at(client, path), {"Sec-Fetch-Site": "same-origin"}
    return await client.post(path, data=form, headers=headers, follow_redirects=path.endswith("/erase"))


async def paused_by(log) -> str | None:
    return next(limit.paused_by for limit in await log.list_limits() if limit.name == NAME)


async def test_a_pause_shows_on_every_page_until_it_is_resumed(log, desk):
    client = desk(extra_actions=BOTH)
    async with log.worker(tasks=[pays]):
        # No request was made yet.
        await eventually(lambda: buttons(client), timeout=30)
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


@effect(key="charge:<i>{order}")
async def charge(order: str) -> None: ...


@durable_task(name="erased.sells", retry=Retry(max_attempts=1))
async def sells(order: str) -> None:
    await charge(order)
    await current_log().enqueue(greet.with_options(idempotency_key=order), order)
    raise ValueError("out of stock")


async def dead_letter(log):
    """Return the path of a dead letter's form, and its child."""
    run = await log.enqueue(sells.with_options(idempotency_key="A-1"), "A-1")
    async with log.worker(tasks=[sells]):
        with pytest.raises(RunFailed):
            await run.result(timeout=30)
    child = await log.find_run(greet, "A-1")
    await child.cancel()
    return f"/runs/{run.id}/erase", child


async def test_erasing_dismisses_a_dead_letter_and_keeps_its_key(log, desk):
    client, (link, child) = desk(extra_actions=BOTH), await dead_letter(log)
    for path in (link.removesuffix("/erase"), "/runs?state=failed"):
        assert link in (await client.get(path)).text
    text = await text_at(client, link)
    for expected in ("charge:<i>A-1", child.id[-8:], "can then finish this run"):
        assert expected in text
    assert re.search(r"(?s)Erased 2 runs.*VACUUM", (await submit(client, link)).text)
    assert "Nothing needs a person" in await text_at(client, "/")
    with pytest.raises(RunPurged):
        await log.find_run(sells, "A-1")
    assert (await client.post(link)).status_code == 404


async def test_erasing_covers_a_purged_child_if_the_visitor_may_erase_it(log, desk):
    client, (link, child) = desk(extra_actions=BOTH), await dead_letter(log)
    await log.purge(0, "cancelled", keep_keys=3600)
    denied = desk(lambda _, *asked: None if asked == ("erase", "page.greet") else "ann", extra_actions=BOTH)
    assert (await denied.get(link)).status_code == 403
    form = (await client.get(link)).text
    assert ("purged earlier" in form, f"/runs/{child.id}" in form) == (True, False)
    assert "Erased 2 runs" in (await submit(client, link)).text
    assert not (await log.enqueue(greet.with_options(idempotency_key="A-1"), "another name")).created


async def test_the_form_says_what_it_skips_and_erases_no_more_than_it_showed(log, desk):
    client, (link, child) = desk(extra_actions=BOTH), await dead_letter(log)
    form = await form_at(client, link)
    await child.retry()
    assert f"{child.id[-8:]}: it is pending" in await text_at(client, link)
    assert not await form_at(client, link)
    async with log.worker(tasks=[greet]):
        await child.result(timeout=30)
    assert (await client.post(link, data=form)).status_code == 409
    assert len(await log.list_runs()) == 2


async def test_erasing_needs_the_switch_and_the_permission_for_every_run(log, desk):
    def denied(task: str):
        return desk(lambda _, *asked: None if asked == ("erase", task) else "ann", extra_actions=BOTH)

    link, _ = await dead_letter(log)
    form = await form_at(desk(extra_actions=BOTH), link)
    for client in (desk(), desk(extra_actions=BOTH[1:]), denied("erased.sells"), denied("page.greet")):
        assert (await client.get(link)).status_code == (await client.post(link, data=form)).status_code == 403
    for path in (link.removesuffix("/erase"), "/runs"):
        assert link not in (await desk().get(path)).text
    assert len(await log.list_runs()) == 2


@pytest.mark.parametrize(("options", "status"), [((), 200), (("--read-only",), 403)])
async def test_the_command_offers_both_unless_it_is_read_only(log, store, tmp_path, options, status):
    link, _ = await dead_letter(log)
    await log.pause_destination(BANK, by="ann")
    with Terminal(tmp_path, store).start("ui", "--port", "0", *options) as process:
        try:
            address = process.stdout.readline().split()[-1]
            async with httpx.AsyncClient(base_url=address.partition("?")[0]) as client:
                await client.get(address)
                assert bool(await buttons(client)) == (status == 200)
                assert (await submit(client, link)).status_code == status
        finally:
            process.terminate()


@effect(key="mail:ann@example.com")
async def mails(fails: bool) -> None:
    if fails:
        raise TimeoutError


@durable_task(name="erased.hidden", retry=Retry(max_attempts=1))
async def hidden_child(fails: bool) -> None:
    await mails(fails)


@durable_task(name="erased.parent")
async def with_hidden_child(fails: bool) -> None:
    await current_log().enqueue(hidden_child.with_options(idempotency_key=f"ann@example.com {fails}"), fails)


@pytest.mark.parametrize("fails", [False, True], ids=["erased", "skipped"])
async def test_the_form_quotes_no_key_of_a_child_that_the_visitor_may_not_see(log, desk, fails):
    async with log.worker(tasks=[with_hidden_child, hidden_child]):
        await (parent := await log.enqueue(with_hidden_child, fails)).result(30)
        (child,) = await log.list_runs(parent_id=parent.id)
        await reached(await log.get_run(child.id), "succeeded", "failed")
    link, refused = f"/runs/{parent.id}/erase", [("look", "erased.hidden"), ("look", "")]
    limited = desk(lambda _, *asked: None if asked in refused else "ann", extra_actions=BOTH)
    assert "mail:ann@example.com" in await text_at(desk(extra_actions=BOTH), link)
    form = (await limited.get(link)).text
    assert (child.id in form, "example.com" in form) == (True, False)
