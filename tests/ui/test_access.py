"""Danger: a name from outside becomes part of the page, or somebody acts, or sees values, who may not."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import httpx
import pytest
from axe_playwright_python.async_playwright import Axe
from support.page_shop import finish, first_id, fulfil, greet, pay_out, ship
from support.polling import eventually

from effectlog import EffectLog

if TYPE_CHECKING:
    from playwright.async_api import Page

    Desk = Callable[..., httpx.AsyncClient]
    Visit = Callable[..., Awaitable[Page]]

pytestmark = pytest.mark.asyncio(loop_scope="session")

HOSTILE = '"><script>document.title="taken"</script>\u202egnp.exe \x1b[2J {{7*7}}'


@pytest.mark.slow
async def test_hostile_text_stays_text(log: EffectLog, site: str, visit: Visit) -> None:
    runs = [
        await log.enqueue(fulfil.with_options(idempotency_key=HOSTILE, correlation_id=HOSTILE), HOSTILE),
        await log.enqueue(ship, HOSTILE, HOSTILE),
    ]
    await finish(log, *runs)
    paths = ["", "runs", "doubts", "workers", *(f"runs/{run.id}" for run in runs), f"runs/{runs[1].id}/retry"]
    for path in paths:
        page = await visit(site + path)
        assert (await page.title()).endswith(" · effectlog"), "the script has replaced the title"
        text = await page.inner_text("main")
        assert "\u202e" not in text
        assert text.count("gnp.exe") == text.count("{{7*7}}"), "a template has evaluated it"
        assert await page.locator("main script").count() == 0


@pytest.mark.slow
async def test_who_may_only_look_is_shown_no_form_and_no_value(
    log: EffectLog, site: str, visit: Visit
) -> None:
    run = await log.enqueue(fulfil, "secret-order")
    await finish(log, run)
    page = await visit(f"{site}runs/{run.id}", "auditor")
    shown = await page.inner_text("main")
    assert "Arguments" not in shown
    assert "Traceback" not in shown
    assert await page.get_by_role("link", name="Decide").count() == 0
    assert await page.get_by_role("link", name="Cancel").count() == 0
    for path in (
        f"runs/{run.id}/resolve?effect={await first_id(run)}",
        f"runs/{run.id}/cancel",
        "cancel?state=held",
    ):
        await page.goto(site + path)
        assert await page.inner_text("h1") == "Not allowed"


@pytest.mark.parametrize(
    "headers",
    [
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "https://evil.example"},
        {"Origin": "null"},
        {"Origin": "http://["},
        {},
    ],
    ids=lambda headers: " ".join(headers.values()) or "none",
)
async def test_a_form_of_another_site_does_nothing(
    log: EffectLog, site: str, headers: dict[str, str]
) -> None:
    run = await log.enqueue(greet, "Ann")
    async with httpx.AsyncClient(headers=headers, auth=("ann", os.environ["DESK_PASSWORD"])) as client:
        answer = await client.post(f"{site}runs/{run.id}/cancel", data={"seen": "pending 0"})
        assert answer.status_code == 403
        assert (await run.record()).state == "pending"
        own = await client.post(
            f"{site}runs/{run.id}/cancel",
            data={"seen": "pending 0"},
            headers={"Sec-Fetch-Site": "same-origin"},
        )
    assert (own.status_code, (await run.record()).state) == (303, "cancelled")


def said(answer: httpx.Response) -> str:
    """Without the foot of the page, which has the time."""
    return answer.text.partition("<footer>")[0]


async def test_a_strangers_form_is_refused_unread_and_no_response_reveals_a_run(
    log: EffectLog, desk: Desk
) -> None:
    run = await log.enqueue(fulfil, "A-1")
    await finish(log, run)
    read = []

    async def form() -> AsyncIterator[bytes]:
        read.append("the form")
        yield b"a=1&" * 1000

    stranger = desk(lambda *_: None)
    operation_id = (await run.record()).effects[0].operation_id
    for path in (
        "",
        "/retry",
        "/cancel",
        f"/resolve?effect={operation_id}",
        "/resolve?effect=x",
        "/questions/x",
    ):
        answers = {}
        for run_id in (run.id, run.id[::-1]):
            looked = await stranger.get(f"/runs/{run_id}{path}")
            sent = await stranger.post(f"/runs/{run_id}{path}", content=form()) if path else looked
            answers[run_id] = [(answer.status_code, said(answer)) for answer in (looked, sent)]
        assert answers[run.id] == answers[run.id[::-1]], path
        assert answers[run.id][0][0] == 403
    for path in ("/retry?state=failed", "/cancel?state=pending", "/schedules/pause/page.report"):
        assert (await stranger.post(path, content=form())).status_code == 403
    assert read == []
    some = desk(lambda _, action, name: "ann" if (action, name) == ("look", "") else None)
    hidden, missing = [await some.get(f"/runs/{run_id}") for run_id in (run.id, run.id[::-1])]
    assert hidden.status_code == missing.status_code == 404
    assert said(hidden) == said(missing).replace(run.id[::-1], run.id)


async def test_a_program_may_resolve_or_cancel_without_the_permission_to_look(
    log: EffectLog, desk: Desk
) -> None:
    """It names in its form what it acts on, and was let in before anybody was asked for a look."""
    run = await log.enqueue(fulfil, "A-2")
    await finish(log, run)
    answer = {"effect": await first_id(run), "choice": "not_applied", "requests": "1"}
    for right, path, form in (
        ("resolve", f"/runs/{run.id}/resolve", answer),
        ("cancel", "/cancel?task=page.fulfil", {"runs": f"{run.id}.1"}),
    ):
        program = desk(lambda _, action, __, right=right: "bot" if action == right else None)
        assert (await program.post(path, data=form)).status_code in (200, 303)
        assert (await program.get(f"/runs/{run.id}")).status_code == 403


async def test_a_questions_values_need_the_approve_or_the_values_permission(
    log: EffectLog, desk: Desk
) -> None:
    run = await log.enqueue(pay_out, "DE1", 98_765_432_101)
    async with log.worker():
        asked = (await eventually(run.record, lambda record: record.questions)).questions
    may = ("approve", asked[0].effect)
    approver = desk(lambda _, action, name: "ann" if (action, name) == may else None)
    link = f"/runs/{run.id}/questions/{asked[0].id}"
    for seen_by, rights in (
        ("approver", ("look", "approve")),
        ("auditor", ("look", "values")),
        ("", ("look",)),
    ):
        client = desk(lambda _, action, __, rights=rights: "ann" if action in rights else None)
        for path in ("/", f"/runs/{run.id}"):
            text = (await client.get(path)).text
            assert ("98765432101" in text) is bool(seen_by), (seen_by, path)
            assert " cents to " in text
    assert "Approve" in (await approver.get(link)).text
    assert (await approver.get(f"/runs/{run.id}")).status_code == 403
    assert (await approver.post(link, data={"answer": "approve"})).status_code == 303


async def test_a_head_request_to_an_action_link_leaves_the_run_pending(log: EffectLog, desk: Desk) -> None:
    """A chat or a mail program sends HEAD, and no guard stands before that."""
    run = await log.enqueue(greet, "Ann")
    client = desk()
    for path in (f"/runs/{run.id}/cancel", "/cancel?task=page.greet", f"/runs/{run.id}/resolve"):
        assert (await client.head(path)).status_code in (200, 404)
    assert (await run.record()).state == "pending"


async def test_a_form_behind_a_proxy_that_hides_the_host_is_refused_with_the_fix(
    log: EffectLog, desk: Desk
) -> None:
    run = await log.enqueue(greet, "Ann")
    browser = desk(Origin="http://shop.example", Host="127.0.0.1:8000")
    del browser.headers["Sec-Fetch-Site"]  # Browsers send it over https only.
    refused = await browser.post(f"/runs/{run.id}/cancel", data={"seen": "pending 0"})
    assert refused.status_code == 403
    assert "proxy_set_header Host $http_host;" in refused.text
    browser.headers["Host"] = "shop.example"
    assert (await browser.post(f"/runs/{run.id}/cancel", data={"seen": "pending 0"})).status_code == 303


@pytest.mark.slow
async def test_a_page_can_be_used_by_keyboard_by_reader_and_on_a_phone(
    log: EffectLog, site: str, visit: Visit
) -> None:
    order = "A" * 80  # No browser breaks it by itself.
    run = await log.enqueue(fulfil, order)
    await finish(log, run, await log.enqueue(ship, "A-2", "no such address"))
    resolve = f"runs/{run.id}/resolve?effect={await first_id(run)}"
    for path in ("", "runs", "doubts", f"runs/{run.id}", resolve):
        page = await visit(site + path, viewport={"width": 375, "height": 700}, bypass_csp=True)
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path
        light = await Axe().run(page)
        await page.emulate_media(color_scheme="dark")
        dark = await Axe().run(page, options={"runOnly": ["color-contrast"]})
        for found in (light, dark):
            assert found.violations_count == 0, found.generate_report()


@pytest.mark.slow
async def test_the_printed_address_works_once_and_for_this_machine_alone(
    store: str, site: str, visit: Visit
) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "effectlog", "migrate", "--store", store, stdout=asyncio.subprocess.DEVNULL
    )
    await process.wait()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "effectlog", "ui", "--store", store, "--port", "0"),
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    line = (await process.stdout.readline()).decode()
    address = re.search(r"http://127\.0\.0\.1:\d+/\?token=\S+", line)
    assert address is not None, line
    async with httpx.AsyncClient() as client:
        assert (await client.head(address[0])).status_code == 303  # As a terminal does, for a preview.
    page = await visit(site.replace("127.0.0.1", "localhost"))  # Another site, as a terminal in a browser is.
    await page.evaluate(
        "href => document.body.prepend(Object.assign(document.createElement('a'), {href}))", address[0]
    )
    async with page.expect_navigation():
        await page.evaluate("document.querySelector('a').click()")
    assert await page.inner_text("h1") == "Needs you"
    assert page.url.startswith("http://127.0.0.1:")
    assert "token" not in page.url
    async with httpx.AsyncClient() as client:
        assert (await client.get(address[0])).status_code == 401
        for host, answer in (("evil.example", 421), ("localhost.evil.example", 421), ("localhost:8788", 401)):
            assert (await client.get(address[0], headers={"Host": host})).status_code == answer
    process.terminate()
    await process.communicate()
    assert process.returncode == 0


@pytest.mark.slow
async def test_who_lacks_the_extra_is_told_how_to_install_it(tmp_path: Path) -> None:
    for missing, command in (
        ("jinja2", ["-c", "import effectlog.ui"]),
        ("jinja2", ["-m", "effectlog", "ui", "--store", f"{tmp_path}/shop.db"]),
        ("uvicorn", ["-m", "effectlog", "ui", "--store", f"{tmp_path}/shop.db"]),
    ):
        (tmp_path / f"{missing}.py").write_text(f"raise ModuleNotFoundError(name='{missing}')")
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, env={"PYTHONPATH": str(tmp_path)}, stderr=asyncio.subprocess.PIPE
        )
        _, told = await process.communicate()
        assert b"the web page needs the extra 'ui': pip install jinja2" in told
        assert process.returncode == 1
        (tmp_path / f"{missing}.py").unlink()


async def test_a_rule_that_forgets_an_await_allows_nothing(desk: Desk) -> None:
    async def deny() -> None: ...

    async def who(*_: object) -> object:
        return deny()

    assert (await desk(who).get("/runs")).status_code == 403
