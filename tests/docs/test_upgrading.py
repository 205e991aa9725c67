"""The page's upgrade works as shown, with a released build and on the stores that such builds have left."""

from __future__ import annotations

import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support import ROOT
from support.manual import read_page
from support.reader import Shell, surprises
from support.released_builds import FIRST, LATEST, SECOND, environment_of
from support.released_stores import FOLDER, expected, restored
from support.snippets import code_blocks

pytestmark = [pytest.mark.slow, pytest.mark.history]

PAGE = read_page("operations/upgrading.md")


def install(folder: Path, old: str) -> None:
    """Stand in for the page's two virtual environments."""
    for name, source in {"old": environment_of(old)["PYTHONPATH"], "new": ROOT}.items():
        (folder / name / "bin").mkdir(parents=True)
        for program, options in {"python": "", "effectlog": "-m effectlog"}.items():
            script = folder / name / "bin" / program
            script.write_text(f'#!/bin/sh\nPYTHONPATH="{source}" exec "{sys.executable}" {options} "$@"\n')
            script.chmod(0o755)


def format_of(store: Path) -> int:
    (query,) = code_blocks(read_page("changelog.md"), "sql")
    with closing(sqlite3.connect(store)) as connection:
        return connection.execute(query.replace("effectlog.", "effectlog_")).fetchone()[0]


def test_a_reader_who_upgrades_and_rolls_back_sees_what_the_page_shows(tmp_path: Path) -> None:
    install(tmp_path, LATEST)
    if found := list(surprises(PAGE, tmp_path)):
        pytest.fail("\n".join(found), pytrace=False)


@pytest.mark.gate_runs(FIRST)
@pytest.mark.parametrize("build", [FIRST, SECOND])
def test_a_stored_sample_keeps_its_runs_and_its_backup_is_the_way_back(build: str, tmp_path: Path) -> None:
    sample = FOLDER / build / "sqlite"
    store = Path(restored(sample, tmp_path)).rename(tmp_path / "shop.db")
    before = format_of(store)
    install(tmp_path, build)
    with closing(Shell(tmp_path)) as shell:

        def lists_all_runs(version: str, file: str) -> bool:
            shell.enter(f"{version}/bin/effectlog runs --json --limit 1000 --store {file} > listed")
            listed = (tmp_path / "listed").read_text(encoding="utf-8")
            return all(run_id in listed for run_id in expected(sample)["runs"])

        shell.enter("\n".join(re.findall(r"(?m)^\$ (export .*|.* backup .*|.* migrate)$", PAGE)))
        assert format_of(tmp_path / "before.db") == before < format_of(store)
        assert lists_all_runs("new", "shop.db")
        assert lists_all_runs("old", "before.db")
