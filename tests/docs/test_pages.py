"""The papers are executed, their links lead somewhere, and what they say of the code's structure is the
code's."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path

import click
import pytest
from support import platforms
from support.manual import DOCS, PAGES
from support.platforms import KILLED
from support.reader import is_shown, surprises
from support.snippets import code_blocks, output_after, run_snippet, snippets
from support.terminal import Terminal

from effectlog import EffectLog
from effectlog.cli.main import command_line

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
PAPERS = [README, *sorted(DOCS.rglob("*.md")), ROOT / "effectlog" / "llms.txt"]
TEXTS = {paper: paper.read_text(encoding="utf-8") for paper in PAPERS}
NEEDS_A_RELEASE = ROOT / "docs" / "operations/upgrading.md"  # test_upgrading.py follows it.
NEEDS_A_SERVER = ROOT / "docs" / "operations/postgresql.md"  # test_postgresql.py follows it.
NEED_A_BROWSER = DOCS / "guides/stripe.md", DOCS / "guides/chat.md"  # test_stripe.py and test_chat.py do.
NEEDS_AN_OUTAGE = ROOT / "docs" / "operations/monitoring.md"  # test_bad_night.py follows it.
FOLLOWED_ELSEWHERE = (NEEDS_A_SERVER, NEEDS_A_RELEASE, *NEED_A_BROWSER, NEEDS_AN_OUTAGE)
BLOCKS = [
    pytest.param(code, output_after(code, text), id=f"{paper.name}:{line}")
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
@pytest.mark.parametrize(("code", "shown"), BLOCKS)
def test_a_snippet_runs_and_prints_what_its_page_shows(code: str, shown: str, tmp_path: Path) -> None:
    done = run_snippet(code, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "EffectLogWarning" not in done.stderr
    assert is_shown(done.stdout, shown or "…"), done.stdout


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if "```console" in TEXTS[page] and page not in FOLLOWED_ELSEWHERE],
    ids=lambda page: page.name,
)
def test_a_reader_who_follows_a_page_sees_what_it_shows(page: Path, tmp_path: Path) -> None:
    if found := list(surprises(TEXTS[page], tmp_path)):
        pytest.fail("\n".join(found), pytrace=False)


@pytest.mark.slow
def test_the_reader_notices_a_second_charge_and_a_missing_one(tmp_path: Path) -> None:
    page = "```py\n# shop.py\nprint('charged', 7)\n```\n```console\n"
    commands = ["python shop.py", "python shop.py; python shop.py", "true"]
    page += "".join(f"$ {command}\ncharged …\n" for command in commands) + "```\n"
    assert [found.splitlines()[0][2:] for found in surprises(page, tmp_path)] == commands[1:]


@cache
def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def leads_somewhere(paper: Path, link: str) -> bool:
    path, _, anchor = link.partition("#")
    target = (paper.parent / path).resolve() if path else paper
    return target.exists() and (not anchor or anchor in anchors(target))


def test_every_link_leads_somewhere() -> None:
    planted = [(README, "docs/nowhere.md"), (README, "docs/concepts.md#nowhere")]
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


def test_the_front_page_leads_to_the_contents_which_list_every_page_by_its_title() -> None:
    assert "(docs/contents.md)" in TEXTS[README]
    listed = re.findall(r"(?m)^- \[(.*)\]\((.*?\.md)\)", TEXTS[DOCS / "contents.md"])
    titles = {page: TEXTS[page].partition("\n")[0].removeprefix("# ") for page in PAGES}
    assert {DOCS / path: title for title, path in listed} | {DOCS / "contents.md": "Contents"} == titles


def test_the_way_to_production_stays_short() -> None:
    path = [
        README,
        *(DOCS / f"{name}.md" for name in ("quickstart", "concepts", "guides/stripe", "production")),
    ]
    assert sum(len(TEXTS[page].split()) for page in path) <= 5000


def test_every_page_that_the_code_names_exists() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "effectlog").rglob("*.py"))
    named = re.findall(r"(?<![\w/])docs/[\w/]+\.md(?:#[\w-]+)?", source)
    assert named
    assert [link for link in named if not leads_somewhere(README, link)] == []


def test_lines_can_be_read_in_an_editor() -> None:
    lines = [line for text in TEXTS.values() for line in text.splitlines()]
    prose = [line for line in lines if not line.startswith(("|", "![")) and "://" not in line]
    assert [line for line in prose if len(line) > 110] == []


def test_the_first_example_resumes_after_its_kill_and_then_sends_nothing(tmp_path: Path) -> None:
    ((_, code),) = snippets(TEXTS[README])
    (tmp_path / "shop.py").write_text(code, encoding="utf-8")
    worker = "effectlog worker shop --store shop.db"
    command = [sys.executable, "-m", *worker.split()]
    piped = {"cwd": tmp_path, "stdout": subprocess.PIPE, "text": True}
    assert run_snippet(code, tmp_path).stdout == ""
    killed = subprocess.run(command, env=os.environ | {"CRASH": "1"}, check=False, **piped)
    with platforms.Process(command, **piped) as second, EffectLog(tmp_path / "shop.db") as log:
        try:
            log.sync.find_run("fulfil", "order:A-42").result(timeout=60)
            assert run_snippet(code, tmp_path).returncode == 0
            assert [run.state for run in log.sync.list_runs()] == ["succeeded"]
        finally:
            second.terminate()
        resumed = second.stdout.read()
    assert killed.returncode == KILLED
    first = f"$ .venv/bin/python shop.py\n$ CRASH=1 .venv/bin/{worker}\n{killed.stdout}Killed\n"
    assert code_blocks(TEXTS[README], "console") == [f"{first}$ .venv/bin/{worker}\n{resumed}"]


START = ROOT / "docs" / "concepts.md"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("send_invoice(number); KILL", None),
        ('print("mailing", number); KILL', "--applied"),
        ('KILL; print("mailing", number)', "--not-applied"),
    ],
)
def test_the_first_script_mails_once_wherever_it_is_killed(
    line: str, answer: str | None, tmp_path: Path
) -> None:
    ((_, code),) = snippets(TEXTS[START])
    kill = "import os, sys; sys.stdout.flush(); os.kill(os.getpid(), 9)"
    killed = code.replace(line.replace("KILL", "").strip("; "), line.replace("KILL", kill))
    starts = [run_snippet(killed, tmp_path)]
    assert starts[0].returncode == KILLED
    if answer:
        starts.append(run_snippet(code, tmp_path))
        assert starts[-1].stdout == "1 may have been sent\nmailing 2\n"
        (command,) = re.findall(rf"^effectlog (resolve .* {answer} .*)", TEXTS[START], re.MULTILINE)
        assert Terminal(tmp_path, str(tmp_path / "mail.db"))(*shlex.split(command)).code == 0
    starts.append(run_snippet(code, tmp_path))
    assert sorted(re.findall(r"mailing (\d)", "".join(start.stdout for start in starts))) == ["1", "2"]


def test_the_headline_figures_are_those_of_the_figures_page() -> None:
    rows = re.findall(
        r"^\| \*\*effectlog [^|]*\| ([\d,]+) \|[^|]*\|[^|]*\| ([\d.]+) ",
        TEXTS[ROOT / "docs" / "reference/benchmarks.md"],
        re.MULTILINE,
    )
    sqlite, postgres = (round(int(speed.replace(",", "")), -2) for speed, _ in rows)
    front = " ".join(TEXTS[README].split())
    assert f"{sqlite:,} effects a second on SQLite, and {postgres:,} on PostgreSQL" in front
    assert f"takes {round(float(rows[0][1]))} ms" in front


def test_ci_runs_the_commands_that_the_readme_shows() -> None:
    scripts = "".join((ROOT / ".ci" / name).read_text(encoding="utf-8") for name in ("run", "nightly"))
    hosted = (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")
    for marker in ("try", "test", "windows"):
        (block,) = re.findall(rf"^<!-- ci: {marker} -->\n```\w+\n([^`]+)```$", TEXTS[README], re.MULTILINE)
        assert f"command_after {marker}" in scripts
        assert [line for line in block.splitlines() if f"- run: {line}\n" not in hosted] == []


def test_the_layers_that_the_page_shows_are_those_of_the_law() -> None:
    law = runpy.run_path(str(ROOT / "tests/architecture/test_imports.py"))
    page = TEXTS[ROOT / "docs" / "contributing/architecture.md"]

    def shown(rows: str, text: str) -> list[set[str]]:
        return [set(re.findall(r"`(\w+)", row)) for row in reversed(re.findall(rows, text, re.MULTILINE))]

    layers = page.partition("## Layers")[2].partition("\n## ")[0]
    assert shown(r"^\| \d \| ([^|]*) \|", layers) == [set(layer.split()) for layer in law["LAYERS"]]
    core = page.partition("## The core")[2].partition("\n## ")[0]
    assert shown(r"^\| (`[^|]*) \|", core) == [
        {*one.split()} - {"__init__"} for one in law["FLOORS"]["_core"]
    ]
