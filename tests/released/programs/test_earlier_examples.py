"""Programs from the pages and examples of earlier builds still do the same on this build.

Where a program fails on its own build as well, by a newer release of a library, it is no measure for today's.
Its test is then skipped, and CI fails until somebody has listed that skip.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from support.reader import surprises
from support.released_builds import (
    EIGHTH,
    FIFTH,
    FIRST,
    FOURTH,
    LATEST,
    ROOT,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    environment_of,
    failed_tests,
    laid_out,
    unpack,
)
from support.shared_folders import made_once
from support.snippets import run_snippet, snippets

from effectlog import ConfigurationError, EffectLog, durable_task, effect
from effectlog.store.protocol import Store
from effectlog.testing import MovableClock
from effectlog.testing.conformance import check_store

PAGES = [
    (FIRST, "README.md"),
    (SECOND, "README.md"),
    (SECOND, "docs/agents.md"),
    (SECOND, "docs/guide.md"),
    (SECOND, "docs/postgresql.md"),
    (SECOND, "docs/store.md"),
    (SECOND, "docs/testing.md"),
    (SECOND, "docs/web_page.md"),
    (THIRD, "README.md"),
    (THIRD, "docs"),
    (FOURTH, "README.md"),
    (FOURTH, "docs"),
    (FIFTH, "README.md"),
    (FIFTH, "docs"),
    (SIXTH, "README.md"),
    (SIXTH, "docs"),
    (SEVENTH, "README.md"),
    (SEVENTH, "docs"),
    (EIGHTH, "README.md"),
    (EIGHTH, "docs"),
]
"""Every page of them that shows a program, or the folder of those pages."""
PROMISES = [
    "tests/examples/test_a_webhook_is_answered_wrongly.py",
    "tests/examples/test_an_example_does_not_run.py",
    "tests/typing/test_decorators_lose_types.py",
]
"""Tests that the first two builds have, and that import nothing but public names.

That of the trace is left out on purpose: it wants a killed attempt to be missing, and today it has a span.
"""
TYPES_ARE_KEPT = "tests/typing/test_decorators.py::test_right_calls_pass_and_wrong_ones_are_flagged"
AN_EXAMPLE_RUNS = "tests/examples/test_examples.py::test_it_runs_from_a_clean_folder_and_counts_what_it_says"
ALL_EXAMPLES = [
    "tests/examples/test_examples.py::test_an_example_prints_its_output_without_warnings_or_leftover_files",
    "tests/examples/test_examples.py::test_both_workers_export_one_trace_over_otlp",
    "tests/examples/test_webhook.py",
]
EXAMPLE_TESTS = {
    THIRD: [TYPES_ARE_KEPT, "tests/examples"],
    FIFTH: [
        f"{AN_EXAMPLE_RUNS}[agent_tools]",
        f"{AN_EXAMPLE_RUNS}[decorate_existing_functions]",
        f"{AN_EXAMPLE_RUNS}[web_shop_story]",
        "tests/examples/test_examples.py::test_who_is_on_call_finds_the_one_order_that_matters",
    ],
    SIXTH: ALL_EXAMPLES,
    SEVENTH: ALL_EXAMPLES,
    EIGHTH: [
        *ALL_EXAMPLES,
        "tests/examples/test_stripe_shop.py::test_a_paid_order_is_shipped_once_however_the_shop_hears_of_it",
    ],
}
"""The examples of the third build and of each since the sixth, and those that had changed by the fifth.

The fourth build's examples are the fifth's, except for the place of three imports of the standard library.
"""


def programs_of(page: Path) -> dict[str, str]:
    """The programs of a page by their text, each with the name of the page and its line."""
    return {
        code: f"{page.parent.name}-{page.name}:{line}"
        for line, code in snippets(page.read_text(encoding="utf-8"))
    }


def released_programs(commit: str, page: str) -> dict[str, str]:
    place = laid_out(commit, page) / page
    pages = sorted(place.rglob("*.md")) if place.is_dir() else [place]
    return {code: name for one in pages for code, name in programs_of(one).items()}


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.gate_runs(f"{LATEST}-*")
@pytest.mark.parametrize(("commit", "page"), PAGES)
def test_a_program_of_a_page_runs(commit: str, page: str, tmp_path: Path) -> None:
    shown_today = {
        code for path in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")] for code in programs_of(path)
    }
    later = PAGES[PAGES.index((commit, page)) + 1 :]
    shown_later = {code for one in later for code in released_programs(*one)}
    failed, outdated = {}, []
    programs = released_programs(commit, page)
    assert programs
    for code, name in programs.items():
        if code in shown_today or code in shown_later:
            continue  # Another test runs it.
        folder = tmp_path / name
        folder.mkdir()
        done = run_snippet(code, folder)
        if done.returncode and run_snippet(code, folder, environment_of(commit)).returncode:
            outdated.append(name)
        elif done.returncode:
            failed[name] = done.stderr
    assert failed == {}
    if outdated:
        pytest.skip(f"{commit} itself fails {outdated}")


def programs_and_tests(commit: str) -> Path:
    """Lay out the commit without its package. Type checkers see no earlier path, and get the public one."""

    def fill(folder: Path) -> None:
        unpack(commit, folder, ":!effectlog")
        if commit == THIRD:  # Its example prints an error whose unsafe advice is gone.
            said = folder / "tests" / "examples" / "test_examples.py"
            said.write_text(
                said.read_text("utf-8").replace("; enqueue it anew, under another key", ""), "utf-8"
            )
        typed = folder / "tests" / "typing" / "passes.py"
        if commit in (FIRST, SECOND, THIRD):
            text = typed.read_text(encoding="utf-8")
            typed.write_text(text.replace("from effectlog.tasks import", "from effectlog import"), "utf-8")

    return made_once(f"{commit}-programs", fill)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_reader_of_the_released_stripe_guide_sees_what_it_shows(tmp_path: Path) -> None:
    """Its program is several files and commands. It gets the stand-ins of its own build."""
    then = programs_and_tests(SEVENTH)
    text = (
        (then / "docs/guides/stripe.md").read_text(encoding="utf-8").replace("/path/to/effectlog", str(then))
    )
    assert "```console" in text
    assert list(surprises(text, tmp_path)) == []


def failures(
    commit: str, tests: list[str], folder: Path, environment: dict[str, str] | None = None
) -> set[str]:
    """Run tests of the commit, and return the names of those that fail."""
    options = ["--noconftest", "-n0", "-m", "", "-o", "pythonpath=examples tests tests/apps tests/telemetry"]
    return failed_tests(programs_and_tests(commit), [*options, f"--basetemp={folder}", *tests], environment)


def check(commit: str, tests: list[str], folder: Path) -> None:
    if failed := failures(commit, tests, folder / "today"):
        assert failed <= failures(commit, [*failed], folder / "then", environment_of(commit))
        pytest.skip(f"{commit} itself fails {sorted(failed)}")


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.parametrize("test", PROMISES)
@pytest.mark.parametrize("commit", [FIRST, SECOND])
def test_a_program_does_what_its_own_tests_say(commit: str, test: str, tmp_path: Path) -> None:
    check(commit, [test], tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.gate_runs(LATEST)
@pytest.mark.parametrize("commit", EXAMPLE_TESTS)
def test_released_examples_pass_their_own_tests(commit: str, tmp_path: Path) -> None:
    check(commit, EXAMPLE_TESTS[commit], tmp_path)


@pytest.mark.slow
@pytest.mark.nightly
def test_the_latest_releases_typed_calls_are_judged_as_before(tmp_path: Path) -> None:
    check(LATEST, [TYPES_ARE_KEPT.replace("tests/", "tests/system/")], tmp_path)


@pytest.mark.slow
@pytest.mark.nightly
def test_the_released_tracing_example_collects_all_spans_in_one_trace(tmp_path: Path) -> None:
    """It does the same from the third build to the fifth. Their test of it imports internal names."""
    command = [sys.executable, programs_and_tests(FIFTH) / "examples" / "tracing", tmp_path]
    assert "16 spans of 1 trace" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=110)


def test_a_clone_without_an_earlier_build_says_what_to_fetch() -> None:
    absent = "0" * 40
    with pytest.raises(pytest.skip.Exception, match=f"git fetch --depth=1 origin {absent}"):
        laid_out(absent, "effectlog")


# A store that was written by the page of an earlier build works with today's log.

EXAMPLE = "tests/support/dict_store.py"


@effect(key="pack:{parcel}")
async def pack(parcel: str) -> str:
    return f"{parcel} packed"


@durable_task(name="store of one's own")
async def ship(parcel: str) -> str:
    return await pack(parcel)


@pytest.mark.slow
@pytest.mark.gate_runs(THIRD, LATEST)
@pytest.mark.parametrize("commit", [SECOND, THIRD, SIXTH, SEVENTH, EIGHTH])
async def test_the_example_of_the_page_gives_every_guarantee_and_serves_a_worker(commit: str) -> None:
    example = runpy.run_path(str(laid_out(commit, EXAMPLE) / EXAMPLE))
    shared, clock = [example["Database"]()], MovableClock()

    async def open_store() -> Store:
        return example["DictStore"](shared, clock)

    (await check_store(open_store, advance=clock.advance)).raise_if_failed()
    async with EffectLog(example["DictStore"]([])) as log, log.worker():
        run = await log.enqueue(ship, "lamp")
        assert await run.result(10) == "lamp packed"
        added_later = {
            "erase": lambda: log.erase([run.id]),
            "keep_keys": lambda: log.purge(0, keep_keys=60),
            "pause_destination": lambda: log.pause_destination("bank", by="ann"),
        }
        for option, call in added_later.items() if commit in (SECOND, THIRD) else ():
            with pytest.raises(ConfigurationError, match=option):
                await call()
        assert await log.purge(0) == 1
