"""Danger: a program from the last release's manual or examples no longer runs."""

from __future__ import annotations

import json
import re
import runpy
import subprocess
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

import pytest
from released.breaks import unlisted
from support import ROOT
from support.reader import surprises
from support.released_builds import LATEST, laid_out, manual_of
from support.snippets import run_snippet, snippets

from effectlog import EffectLog, EffectLogWarning, durable_task, effect
from effectlog.store.protocol import Store
from effectlog.testing import MovableClock
from effectlog.testing.conformance import check_store

pytestmark = pytest.mark.slow
NEED_MORE = ("upgrading.md", "postgresql.md", "monitoring.md", "stripe.md", "chat.md")
"""Their commands need a second build, a server, an outage or a browser. Their programs still run."""
_FAILURE = re.compile(r"(?m)^(?:Traceback \(most|Usage: |Error: )|command not found")


def blocks(page: str) -> list[str]:
    return re.findall(r"(?ms)^```\w+\n.*?^```", page)


def failures(path: str, page: str, folder: Path) -> Iterator[str]:
    """Follow a page. Text is for people and may be reworded, so only an error that it doesn't show counts."""
    for line, code in snippets(page):
        (alone := folder / str(line)).mkdir(parents=True)
        if (done := run_snippet(code, alone)).returncode:
            yield f"{path}:{line}\n{done.stderr}"
    if "```console" in page and not path.endswith(NEED_MORE):
        (terminal := folder / "terminal").mkdir(parents=True)
        for surprise in surprises(page.replace("/path/to/effectlog", str(examples().parent)), terminal):
            printed, shown = surprise.split("\nbut the page shows:\n")
            if len(_FAILURE.findall(printed)) > len(_FAILURE.findall(shown)):
                yield f"{path}: {surprise}"


def examples() -> Path:
    return laid_out(LATEST, "examples") / "examples"


@pytest.mark.timeout(900)
@pytest.mark.gate_runs("changed-*")
@pytest.mark.parametrize(
    "part", ["*/guides/[a-f]*", "*/guides/[g-z]*", "*/operations/*", "*/reference/*", "*"]
)
@pytest.mark.parametrize("which", ["changed", "unchanged"])
def test_the_programs_and_commands_of_each_page_run(which: str, part: str, tmp_path: Path) -> None:
    """``tests/docs`` already follows a page whose blocks are the same today."""
    pages = {path: page for path, page in manual_of(LATEST).items() if fnmatch(path, part)}
    if part == "*":
        pages = {path: page for path, page in pages.items() if path.count("/") < 2}
    assert pages
    found = []
    for path, page in pages.items():
        same = (ROOT / path).exists() and blocks((ROOT / path).read_text(encoding="utf-8")) == blocks(page)
        if same == (which == "unchanged"):
            found += failures(path, page, tmp_path / path)
    assert unlisted(found) == []


def test_a_lost_name_or_flag_fails_a_page_and_other_words_do_not(tmp_path: Path) -> None:
    steps = ["effectlog --version\nother words", "effectlog runs --gone", "python -c 'import effectlog.gone'"]
    page = "```python\nfrom effectlog import gone\n```\n```console\n$ " + "\n$ ".join(steps) + "\n```\n"
    found = [failure.splitlines()[0] for failure in failures("page", page, tmp_path)]
    assert found == ["page:2", *(f"page: $ {step}" for step in steps[1:])]


def test_each_example_prints_what_it_did(tmp_path: Path) -> None:
    own_test = "tests/examples/test_examples.py"
    output = runpy.run_path(str(laid_out(LATEST, own_test) / own_test))["OUTPUT"]
    assert len(output) == 5
    found = []
    for name, lines in output.items():
        command = [sys.executable, examples() / f"{name}.py"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=110, check=False)
        if (done.returncode, done.stdout.splitlines()) != (0, lines):
            found.append(f"examples/{name}.py\n{done.stdout}{done.stderr}")
    assert unlisted(found) == []


@pytest.mark.parametrize("server", ["stripe_shop", "support_chat"])
def test_each_example_of_a_server_declares_its_tasks(server: str, tmp_path: Path) -> None:
    needed = re.findall(r'environ\["(\w+)"', (examples() / f"{server}.py").read_text(encoding="utf-8"))
    settings = dict.fromkeys(needed, "1")
    program = (
        f"import os, sys; os.environ |= {settings}; sys.path.append({str(examples())!r}); import {server}"
    )
    done = run_snippet(program, tmp_path)
    assert unlisted([f"examples/{server}.py\n{done.stderr}"] if done.returncode else []) == []


@pytest.mark.nightly
def test_the_tracing_example_collects_its_spans_in_one_trace(tmp_path: Path) -> None:
    subprocess.run([sys.executable, examples() / "tracing"], cwd=tmp_path, timeout=110, check=True)
    spans = json.loads((tmp_path / "spans.json").read_text(encoding="utf-8"))
    assert len({span["trace"] for span in spans}) == 1


@effect(key="pack:{parcel}")
async def pack(parcel: str) -> str:
    return f"{parcel} packed"


@durable_task(name="store of one's own")
async def ship(parcel: str) -> str:
    return await pack(parcel)


async def test_the_example_of_a_store_gives_every_guarantee_and_serves_a_worker() -> None:
    path = "tests/support/dict_store.py"
    example = runpy.run_path(str(laid_out(LATEST, path) / path))
    shared, clock = [example["Database"]()], MovableClock()

    async def open_store() -> Store:
        return example["DictStore"](shared, clock)

    (await check_store(open_store, advance=clock.advance)).raise_if_failed()
    async with EffectLog(example["DictStore"]([])) as log, log.worker():
        run = await log.enqueue(ship, "lamp")
        assert await run.result(10) == "lamp packed"
        with pytest.warns(EffectLogWarning, match="lacks the capability KeepsKeys"):
            assert await log.purge(0) == 1


def test_a_clone_without_the_release_says_what_to_fetch() -> None:
    absent = "0" * 40
    with pytest.raises(pytest.skip.Exception, match=f"git fetch --depth=1 origin {absent}"):
        laid_out(absent, "effectlog")
