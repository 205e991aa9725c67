"""Danger: the rules for model requests change more in an agent of 0.6 than the changelog says."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import EIGHTH, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["pydantic-ai", "langchain"])]
SAME = {
    "default-504": "failed 3 doubt",
    "caller": "succeeded 3 refund",
    "undo": "held 3 pay doubt",
    "given-up-undo": "held 1 pay doubt",
    "mcp": "held 4 doubt",
}
CHANGED = {
    "default": ("failed 3 doubt", "failed 3"),
    "on-dead": ("failed 3 alert doubt", "failed 3 alert"),
    "inner-undo": ("failed 3 pay undo doubt", "failed 3 pay undo"),
    "patient": ("held 4 doubt", "succeeded 34 refund"),
    "patient-400": ("held 4 doubt", "succeeded 34 refund"),
    "patient-504": ("held 4 doubt", "held 12 doubt"),
    "cancel": ("cancelled 1 doubt", "cancelled 1"),
    "apology": ("succeeded 3 apology refused refund receipt", "succeeded 1 apology refused receipt"),
    "other-agent": ("succeeded 5 refund refused refund receipt", "succeeded 3 refund refused receipt"),
}
"""What each case prints on 0.6, without its warnings, and today."""


def played(build: str, folder: Path, kind: str, *cases: str) -> dict[str, str]:
    folder.mkdir(exist_ok=True)
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name("troubled_agents.py"), kind, *cases],
        cwd=folder,
        env=environment_of(EIGHTH) if build == "0.6" else os.environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    lines = [line.split() for line in done.stdout.splitlines()]
    return {
        case.rstrip(":"): " ".join(word for word in words if build != "0.6" or word[0] != "[")
        for case, *words in lines
    }


@pytest.mark.gate_runs("today-pydantic-ai")
@pytest.mark.parametrize("build", ["0.6", "today"])
def test_each_program_ends_as_the_table_says(kind: str, build: str, tmp_path: Path) -> None:
    expected = SAME | {case: ends[build == "today"] for case, ends in CHANGED.items()}
    assert played(build, tmp_path, kind, *expected) == expected


@pytest.mark.gate_runs("pydantic-ai")
def test_a_withheld_run_goes_on_at_once_and_a_held_one_after_its_decision(kind: str, tmp_path: Path) -> None:
    begun = played("0.6", tmp_path, kind, "withheld:begin", "held:begin")
    assert [*begun.values()] == ["pending 3 doubt", "held 4 doubt"]
    ended = played("today", tmp_path, kind, "withheld:end", "held:end")
    assert [*ended.values()] == ["succeeded 2 refund", "succeeded 2 resolved refund"]


@pytest.mark.gate_runs("langchain")
def test_a_run_with_many_timeouts_is_held_after_a_rollback(kind: str, tmp_path: Path) -> None:
    assert [*played("today", tmp_path, kind, "billed:begin").values()] == ["pending 11 doubt"]
    assert [*played("0.6", tmp_path, kind, "billed:end").values()] == ["succeeded 2 resolved refund"]
