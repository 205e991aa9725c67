"""The site builds without a warning, and works in a browser without a request to anyone else."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urldefrag

import pytest
from playwright.async_api import Page, async_playwright, expect
from support import manual
from ui.conftest import CHROMIUM, QUIET

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = sorted(page.relative_to(ROOT).with_suffix(".html").as_posix() for page in ROOT.glob("docs/**/*.md"))


def build(source: Path, site: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "-c", ROOT / "docs", *options, source, site]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """Serves the test's folder."""
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def broken_links(site: Path) -> list[str]:
    """Links and images that lead to no file or no anchor of the site."""
    pages = {page: page.read_text(encoding="utf-8") for page in site.rglob("*.html")}
    elsewhere = r"https://|mailto:|http://127\.0\.0\.1:"  # The last is a server that the reader starts.
    broken = []
    for page, text in pages.items():
        for link in set(re.findall(rf'<(?:a|img) [^>]*?(?:href|src)="(?!{elsewhere})([^"]*)"', text)):
            path, anchor = urldefrag(unquote(link))
            target = (page.parent / path).resolve() if path else page
            if not target.is_file() or (anchor and f'id="{anchor}"' not in pages[target]):
                broken.append(f"{page.name}: {link}")
    return broken


async def cut_off(page: Page) -> list[str]:
    """The code blocks that a reader would have to scroll sideways."""
    return await page.locator("article pre").evaluate_all(
        """blocks => blocks
            .filter(pre => pre.scrollWidth > pre.clientWidth || pre.getBoundingClientRect().right > innerWidth)
            .map(pre => `${location.pathname} at ${innerWidth}px: ${pre.innerText.slice(0, 40)}`)"""
    )


@pytest.mark.browser
@pytest.mark.gate_runs("some pages")
@pytest.mark.parametrize("stride", [10, 1], ids=["some pages", "all pages"])
async def test_the_site_builds_and_is_searched_without_other_hosts(
    tmp_path: Path, address: str, stride: int
) -> None:
    """One test, because the build takes most of the time. The site lies below a path, as on most hosts."""
    done = build(ROOT, tmp_path / "site")
    assert done.returncode == 0, done.stderr
    assert broken_links(tmp_path / "site") == []
    assert 'class="admonition warning"' in (tmp_path / "site/docs/operations/retention.html").read_text(
        encoding="utf-8"
    )
    if CHROMIUM is None:
        pytest.skip("no Chromium here")

    site = f"{address}site/"
    requests: list[str] = []
    complaints: list[str] = []
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        page = await browser.new_page(permissions=["clipboard-read", "clipboard-write"])
        await page.route(lambda url: not url.startswith(address), lambda route: route.abort())
        page.on("request", lambda request: requests.append(request.url))
        page.on("response", lambda response: response.ok or complaints.append(response.url))
        page.on("pageerror", lambda error: complaints.append(str(error)))

        await page.goto(site)
        await expect(page.locator("h1")).to_contain_text("effectlog")
        await expect(page.locator("article pre", has_text="bin/pytest")).to_be_in_viewport(ratio=1)
        await page.locator(".copybtn").first.click()
        assert "effectlog demo" in await page.evaluate("navigator.clipboard.readText()")
        sidebar = await page.locator(".sidebar-tree a").evaluate_all("links => links.map(a => a.href)")
        assert sorted(sidebar) == [site + name for name in PAGES]
        for url in sidebar[::stride]:
            await page.goto(url)
            complaints += await cut_off(page)
        for name in ("index.html", "docs/guides/http.html"):
            await page.goto(site + name)
            for width in (800, 1024, 1216, 1366, 1440, 1560, 1920, 1280):  # Each layout but the phone's.
                await page.set_viewport_size({"width": width, "height": 720})
                complaints += await cut_off(page)

        await page.get_by_placeholder("Search").fill("approval_within")
        await page.keyboard.press("Enter")
        await page.locator("#search-results").get_by_role("link", name="Tasks and effects").first.click()
        await page.wait_for_load_state()  # `expect` waits only five seconds.
        await expect(page.locator("h1")).to_contain_text("Tasks and effects")

        # The search ignores a number, except in a heading that is at most twice as long.
        for word, title in {"429": "A 429", "503": "A 503", "debounce": "Start and follow runs"}.items():
            await page.goto(f"{site}search.html?q={word}")
            await page.locator("#search-results").get_by_role("link", name=title).first.wait_for()

        await page.goto(f"{site}docs/guides/approvals.html")
        await page.locator(".highlight-console .copybtn").first.click()
        copied = await page.evaluate("navigator.clipboard.readText()")
        assert [line.split()[0] for line in copied.splitlines() if line] == ["python", "effectlog", "python"]

        await page.goto(f"{site}docs/guides/examples.html")
        await page.get_by_role("link", name="web_shop.py").first.click()
        await page.wait_for_load_state()
        await expect(page.locator("article pre")).to_contain_text("@durable_task")
        await browser.close()

    assert f"{site}searchindex.js" in requests
    assert [url for url in requests if not url.startswith(site)] == []
    assert complaints == []


def test_a_broken_link_or_a_page_outside_the_sidebar_fails_the_build(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("# Front\n")
    for page in manual.PAGES:
        (copy := tmp_path / page.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        copy.write_text("# Title\n")
    links = "[a](../gone.py) [b](quickstart.md#no-such-heading) [c](#not-here) ![d](lost.png)"
    (tmp_path / "docs" / "unlisted.md").write_text(f"# Title\n\n{links}\n")
    done = build(tmp_path, tmp_path / "site", "-b", "dummy")
    assert done.returncode != 0
    for complaint in ("gone.py", "no-such-heading", "not-here", "lost.png", "isn't included in any toctree"):
        assert complaint in done.stderr
