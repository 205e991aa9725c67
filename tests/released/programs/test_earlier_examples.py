"""Danger: a program that was copied from an earlier build's pages or examples stops, or does something else.

Where a program fails on its own build as well, by a newer release of a library, it is no measure for today's.
"""

from __future__ import annotations

import runpy
import subprocess
from typing import TYPE_CHECKING

import pytest
from support.released_builds import FIRST, ROOT, SECOND, environment_of, failed_tests, laid_out
from support.snippets import run_snippet, snippets

from effectlog import EffectLog, durable_task, effect
from effectlog.testing import MovableClock
from effectlog.testing.conformance import check_store

if TYPE_CHECKING:
    from pathlib import Path

    from effectlog.store.protocol import Store

PAGES = [
    (FIRST, "README.md"),
    (SECOND, "README.md"),
    (SECOND, "docs/agents.md"),
    (SECOND, "docs/guide.md"),
    (SECOND, "docs/postgresql.md"),
    (SECOND, "docs/store.md"),
    (SECOND, "docs/testing.md"),
    (SECOND, "docs/web_page.md"),
]
"""Every page of them that shows a program."""
PROMISES = {
    "tests/examples/test_a_webhook_is_answered_wrongly.py": "examples",
    "tests/examples/test_an_example_does_not_run.py": "examples",
    "tests/typing/test_decorators_lose_types.py": "tests/typing",
}
"""Tests that both have and that import nothing but public names, with the folder of their programs.

That of the trace is left out on purpose: it wants a killed attempt to be missing, and today it has a span.
"""


def programs_of(page: Path) -> dict[str, str]:
    """The programs of a page by their text, each with the name of the page and its line."""
    return {code: f"{page.name}:{line}" for line, code in snippets(page.read_text(encoding="utf-8"))}


@pytest.mark.slow
@pytest.mark.parametrize(("commit", "page"), PAGES)
def test_a_program_of_a_page_runs(commit: str, page: str, tmp_path: Path) -> None:
    shown_today = {
        code for path in [ROOT / "README.md", *(ROOT / "docs").glob("*.md")] for code in programs_of(path)
    }
    failed = {}
    for code, name in programs_of(laid_out(commit, page) / page).items():
        if code in shown_today:
            continue  # Today's tests run it.
        folder = tmp_path / name
        folder.mkdir()
        done = run_snippet(code, folder)
        if done.returncode and not run_snippet(code, folder, environment_of(commit)).returncode:
            failed[name] = done.stderr
    assert failed == {}


def failures(
    commit: str, tests: list[str], folder: Path, environment: dict[str, str] | None = None
) -> set[str]:
    """Run tests of the commit, and return the names of those that fail."""
    options = ["--noconftest", "-n0", "-m", "", "-o", "pythonpath=examples tests tests/apps tests/telemetry"]
    where = laid_out(commit, "examples", "tests", "pyproject.toml")
    return failed_tests(where, [*options, f"--basetemp={folder}", *tests], environment)


@pytest.mark.slow
@pytest.mark.parametrize("test", PROMISES)
@pytest.mark.parametrize("commit", [FIRST, SECOND])
def test_a_program_does_what_its_own_tests_say(commit: str, test: str, tmp_path: Path) -> None:
    same = ["git", "diff", "--quiet", commit, "--", PROMISES[test], test.partition("::")[0]]
    if subprocess.run(same, cwd=ROOT, check=False).returncode == 0:
        return  # Today's tests run it.
    failed = failures(commit, [test], tmp_path / "today")
    assert not failed or failed <= failures(commit, [*failed], tmp_path / "then", environment_of(commit))


def test_a_clone_without_an_earlier_build_says_what_to_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    absent = "0" * 40
    monkeypatch.setenv("CI", "true")
    with pytest.raises(pytest.fail.Exception, match=f"git fetch --depth=1 origin {absent}"):
        laid_out(absent)
    monkeypatch.delenv("CI")
    with pytest.raises(pytest.skip.Exception, match="git fetch"):
        laid_out(absent)


# Danger: who wrote a store by the page of an earlier build finds that today's log refuses or misuses it.

EXAMPLE = "tests/support/dict_store.py"


@effect(key="pack:{parcel}")
async def pack(parcel: str) -> str:
    return f"{parcel} packed"


@durable_task(name="store of one's own")
async def ship(parcel: str) -> str:
    return await pack(parcel)


@pytest.mark.slow
async def test_the_example_of_the_page_gives_every_guarantee_and_serves_a_worker() -> None:
    example = runpy.run_path(str(laid_out(SECOND, EXAMPLE) / EXAMPLE))
    shared, clock = [example["Database"]()], MovableClock()

    async def open_store() -> Store:
        return example["DictStore"](shared, clock)

    (await check_store(open_store, advance=clock.advance)).raise_if_failed()
    async with EffectLog(example["DictStore"]([])) as log, log.worker():
        run = await log.enqueue(ship, "lamp")
        assert await run.result(10) == "lamp packed"
