"""A real browser on a real server: the page as the web shop among the examples has it, behind a login."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import pytest_asyncio
import uvicorn
import web_shop
from playwright.async_api import Browser, Locator, Page, async_playwright

from effectlog import EffectLog
from effectlog.ui import asgi

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
PASSWORD = "correct horse"

# A browser takes longer to start than most tests take: all share one, and the loop that it is bound to.
shared_loop = partial(pytest_asyncio.fixture, loop_scope="session")
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-gpu"]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A file, or PostgreSQL: with `-m long`, or where a test asks for it, as most is the same on both."""
    if request.param == "postgres":
        return str(request.getfixturevalue("postgres_database"))
    return str(tmp_path / "shop.db")


@shared_loop()
async def log(store: str) -> AsyncIterator[EffectLog]:
    async with EffectLog(store, check_store=False) as opened:
        yield opened


@shared_loop(scope="session")
async def browser() -> AsyncIterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("no Chromium here")
    async with async_playwright() as playwright:
        started = await playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        yield started
        await started.close()


@shared_loop()
async def visit(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Callable[..., Awaitable[Page]]]:
    """Opens a page as somebody; at the end no page may have complained about anything."""
    complaints: list[str] = []
    click = Locator.click

    async def click_and_load(control: Locator, **options: Any) -> None:
        """A click alone returns once the next page begins to arrive, and a test would read half of it."""
        await click(control, **options)
        await control.page.wait_for_load_state()

    monkeypatch.setattr(Locator, "click", click_and_load)

    async def opened(url: str, who: str = "ann", **options: Any) -> Page:
        login = {"username": who, "password": PASSWORD}
        context = await browser.new_context(http_credentials=login, **options)  # type: ignore[arg-type]
        page = await context.new_page()
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("console", lambda message: complaints.append(message.text))
        await page.goto(url)
        return page

    yield opened
    for context in browser.contexts:
        await context.close()
    assert [text for text in complaints if "status of 4" not in text] == []


@shared_loop()
async def desk(log: EffectLog) -> AsyncIterator[Callable[..., httpx.AsyncClient]]:
    """Opens the page without a browser; ``who`` is asked as an application's own ``authorize`` is."""
    async with AsyncExitStack() as stack:

        def opened(who: Any = lambda *_: "ann", extra_actions: Any = (), **headers: str) -> httpx.AsyncClient:
            transport = httpx.ASGITransport(asgi(log, who, extra_actions=extra_actions))
            sent = {"Sec-Fetch-Site": "same-origin"} | headers
            client = httpx.AsyncClient(transport=transport, base_url="http://shop", headers=sent)
            stack.push_async_callback(client.aclose)
            return client

        yield opened


@asynccontextmanager
async def served(app: Any, **options: Any) -> AsyncIterator[str]:
    """The address of an application that is served here, in this loop."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        server = uvicorn.Server(uvicorn.Config(app, log_level="error", lifespan="off", **options))
        serving = asyncio.create_task(server.serve([listening]))
        yield f"http://127.0.0.1:{listening.getsockname()[1]}"
        server.should_exit = True
        await serving


@shared_loop()
async def site(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """The address of the shop's desk, on this log. No worker runs beside it but those of the test."""
    (desk,) = (route.app for route in web_shop.app.routes if getattr(route, "path", "") == "/desk")
    desk.state.log = log
    monkeypatch.setenv("DESK_PASSWORD", PASSWORD)
    async with served(web_shop.app) as address:
        yield f"{address}/desk/"


@shared_loop()
async def mounted(log: EffectLog) -> AsyncIterator[Callable[..., Awaitable[str]]]:
    """Serves the dashboard with the given arguments of ``asgi``, and returns its address."""
    async with AsyncExitStack() as stack:

        async def serve(*given: Any, **options: Any) -> str:
            return await stack.enter_async_context(served(asgi(log, *given, **options))) + "/"

        yield serve


os.environ.setdefault("NODE_NO_WARNINGS", "1")  # The driver of the browser is a Node program.
