"""The papers are executed, their links lead somewhere, and what they say of the code's structure is the
code's."""

from __future__ import annotations

import json
import re
import runpy
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from http.client import HTTPConnection
from pathlib import Path

import click
import pytest
from support.platforms import KILLED
from support.snippets import code_blocks, run_snippet, snippets
from support.terminal import Terminal

from effectlog.cli.main import command_line

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
PAGES = sorted((ROOT / "docs").glob("*.md"))
PAPERS = [README, *PAGES, ROOT / "effectlog" / "llms.txt"]
TEXTS = {paper: paper.read_text(encoding="utf-8") for paper in PAPERS}
BLOCKS = [
    pytest.param(code, id=f"{paper.name}:{line}")
    for paper, text in TEXTS.items()
    for line, code in snippets(text)
]
LINKS = [
    (paper, match[1])
    for paper, text in TEXTS.items()
    for match in re.finditer(r"\]\(([^)\s]+)\)", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    if not match[1].startswith(("https://", "mailto:"))
]


@pytest.mark.slow
@pytest.mark.parametrize("code", BLOCKS)
def test_a_snippet_runs_as_it_stands(code: str, tmp_path: Path) -> None:
    done = run_snippet(code, tmp_path)
    assert done.returncode == 0, done.stderr


@cache
def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def leads_somewhere(paper: Path, link: str) -> bool:
    path, _, anchor = link.partition("#")
    target = (paper.parent / path).resolve() if path else paper
    return target.exists() and (not anchor or anchor in anchors(target))


def test_every_link_leads_somewhere() -> None:
    planted = [(README, "docs/nowhere.md"), (README, "docs/start.md#nowhere")]
    assert LINKS
    assert [link for link in [*LINKS, *planted] if not leads_somewhere(*link)] == planted


@pytest.mark.parametrize("paper", PAPERS, ids=lambda paper: paper.name)
def test_the_commands_and_options_that_a_page_shows_exist(paper: Path) -> None:
    text = TEXTS[paper].replace("\\\n", "")
    shown = [
        *re.findall(r"`effectlog\s+([a-z][\w-]*)([^`]*)`", text),
        *re.findall(r"\beffectlog ([a-z][\w-]*)([^#;|&\n]*)", "".join(code_blocks(text, "sh"))),
    ]
    for name, arguments in shown:
        command = command_line.get_command(click.Context(command_line), name)
        assert command is not None, name
        options = {"--help", *(option for one in command.params for option in one.opts)}
        assert {*re.findall(r"--[a-z-]+", arguments)} <= options, name


def test_every_page_is_reached_from_the_front_page() -> None:
    assert {f"docs/{paper.name}" for paper in PAGES} <= set(re.findall(r"\((docs/\w+\.md)", TEXTS[README]))


def test_lines_can_be_read_in_an_editor() -> None:
    lines = [line for text in TEXTS.values() for line in text.splitlines()]
    prose = [line for line in lines if not line.startswith(("|", "![")) and "http" not in line]
    assert [line for line in prose if len(line) > 110] == []


def test_the_first_example_sends_nothing_the_second_time(tmp_path: Path) -> None:
    ((_, code),) = snippets(TEXTS[README])
    first, second = run_snippet(code, tmp_path), run_snippet(code, tmp_path)
    assert first.stdout.startswith("receipt for A-42 ch_")
    assert (second.returncode, second.stdout) == (0, "")


def test_the_fail_over_prints_what_its_page_shows(tmp_path: Path) -> None:
    page = TEXTS[ROOT / "docs" / "errors.md"]
    ((_, code),) = snippets(page)
    assert [run_snippet(code, tmp_path).stdout] == code_blocks(page, "text")


START = ROOT / "docs" / "start.md"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("killed_before", "answer"),
    [('return f"paid by', None), ('return f"ch_', "--applied-text"), ('print("charging"', "--not-applied")],
)
def test_the_first_script_charges_once_wherever_it_is_killed(
    killed_before: str, answer: str | None, tmp_path: Path
) -> None:
    ((_, code),) = snippets(TEXTS[START])
    kill = "import os, sys; sys.stdout.flush(); os.kill(os.getpid(), 9); "
    starts = [run_snippet(code.replace(killed_before, kill + killed_before), tmp_path)]
    assert starts[0].returncode == KILLED
    if answer:
        starts.append(run_snippet(code, tmp_path))
        assert "RunHeld" in starts[-1].stderr
        (command,) = re.findall(rf"^effectlog (resolve .* {answer} .*)", TEXTS[START], re.MULTILINE)
        assert Terminal(tmp_path, str(tmp_path / "shop.db"))(*shlex.split(command)).code == 0
    starts.append(run_snippet(code, tmp_path))
    assert "".join(start.stdout for start in starts) == "charging 1999\npaid by ch_A-42\n"


def test_the_headline_figures_are_those_of_the_figures_page() -> None:
    rows = re.findall(
        r"^\| \*\*effectlog [^|]*\| ([\d,]+) \|[^|]*\|[^|]*\| ([\d.]+) ",
        TEXTS[ROOT / "docs" / "figures.md"],
        re.MULTILINE,
    )
    sqlite, postgres = (round(int(speed.replace(",", "")), -2) for speed, _ in rows)
    front = " ".join(TEXTS[README].split())
    assert f"{sqlite:,} effects a second on SQLite, and {postgres:,} on PostgreSQL" in front
    assert f"takes {round(float(rows[0][1]))} ms" in front


def test_ci_runs_the_commands_that_the_readme_shows() -> None:
    scripts = "".join((ROOT / ".ci" / name).read_text(encoding="utf-8") for name in ("run", "steps.sh"))
    hosted = (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")
    for marker in ("try", "test", "windows"):
        (block,) = re.findall(rf"^<!-- ci: {marker} -->\n```\w+\n([^`]+)```$", TEXTS[README], re.MULTILINE)
        assert f"command_after {marker}" in scripts
        assert [line for line in block.splitlines() if f"- run: {line}\n" not in hosted] == []


def test_the_layers_that_the_page_shows_are_those_of_the_law() -> None:
    law = runpy.run_path(str(ROOT / "tests/architecture/test_imports.py"))
    page = TEXTS[ROOT / "docs" / "architecture.md"]

    def shown(rows: str, text: str) -> list[set[str]]:
        return [set(re.findall(r"`(\w+)", row)) for row in reversed(re.findall(rows, text, re.MULTILINE))]

    first_screen = "\n".join(page.splitlines()[:20])
    assert shown(r"^\| \d \| ([^|]*) \|", first_screen) == [set(layer.split()) for layer in law["LAYERS"]]
    core = page.partition("## The core")[2].partition("\n## ")[0]
    assert shown(r"^\| (`[^|]*) \|", core) == [
        {*one.split()} - {"__init__"} for one in law["FLOORS"]["_core"]
    ]


# A run that waits under the old version of a task ends under the recipe of the page on code changes.

OLD_VERSION = """
from effectlog import EffectLog, blocking, durable_task
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

@durable_task(name="order")
def order(order_id):
    blocking.sleep("cool-off", 86_400)

long_ago = MovableClock(1_000_000_000.0)  # The sleep can't end here, and is over in the next process.
with EffectLog(SqliteStore("shop.db", clock=long_ago)) as log, log.sync.worker():
    run = log.sync.enqueue(order.with_options(idempotency_key="A-1"), "A-1")
    while run.record().state != "waiting":
        pass
"""
AFTER_THE_DEPLOY = """
from effectlog import EffectLog

with EffectLog("shop.db") as log, log.sync.worker():
    run = log.sync.find_run("order", "A-1")
    run.result(timeout=30)
    print([effect.key for effect in run.record().effects])
"""


@pytest.mark.slow
def test_a_waiting_run_gets_no_effect_of_the_new_version(tmp_path: Path) -> None:
    ((_, recipe),) = snippets(TEXTS[ROOT / "docs" / "code_changes.md"])
    assert run_snippet(OLD_VERSION, tmp_path).returncode == 0
    done = run_snippet(recipe + AFTER_THE_DEPLOY, tmp_path)
    assert done.stdout == "['ship:A-1']\n", done.stderr


# Who builds the guide's web application, kills it and starts it again, has each order once.

GUIDE = TEXTS[ROOT / "docs" / "runs.md"]
SOON = 30.0


class Shop:
    """The page's own code, behind a real server."""

    def __init__(self, folder: Path) -> None:
        (code,) = re.findall(
            r"^```python\n((?:(?!^```).)*?FastAPI\(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE
        )
        (folder / "shop.py").write_text(code)
        self.socket = socket.create_server(
            ("127.0.0.1", 0)
        )  # Over all restarts, so that nobody takes its port.
        self._folder = folder
        self.terminal = Terminal(folder, str(folder / "shop.db"))
        self.server = self.start()

    def start(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "uvicorn", "shop:app", "--fd", str(self.socket.fileno())]
        self.server = subprocess.Popen(
            [*command, "--log-level", "warning"], cwd=self._folder, pass_fds=[self.socket.fileno()]
        )
        return self.server

    def order(self, name: str) -> str:
        with closing(HTTPConnection(*self.socket.getsockname(), timeout=SOON)) as connection:
            connection.request("POST", f"/orders/{name}")
            return str(json.loads(connection.getresponse().read())["run"])

    def states(self) -> dict[str, str]:
        return {run["id"]: run["state"] for run in self.terminal("runs", "--json").json}


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    shop.server.kill()
    shop.server.wait()
    shop.socket.close()


@pytest.mark.slow
def test_each_order_is_one_run_whatever_is_killed(shop: Shop) -> None:
    first = shop.order("A-1")
    second = shop.order("A-2")
    shop.server.send_signal(signal.SIGKILL)
    shop.server.wait()
    with shop.terminal.worker("--log", "shop:log", module="shop"):  # Beside the server, as the guide says.
        shop.start()
        assert shop.order("A-1") == first
        until = time.monotonic() + SOON
        while shop.states() != {first: "succeeded", second: "succeeded"}:
            assert time.monotonic() < until
    shop.server.send_signal(signal.SIGTERM)
    assert shop.server.wait(SOON) in (0, -signal.SIGTERM)
    assert shop.terminal("doctor").code == 0
