"""Danger: a mistyped or ambiguous stop of a destination looks like a success."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from support import ROOT
from support.new_store import new_store
from support.terminal import Terminal


@pytest.fixture
def shell(tmp_path: Path) -> Terminal:
    shutil.copy(ROOT / "tests" / "apps" / "outage_app.py", tmp_path)
    return Terminal(tmp_path, new_store(tmp_path))


def test_only_a_stored_or_declared_name_is_paused(shell: Terminal) -> None:
    pause = ("pause", "--destination", "bank (live)", "--by", "ann", "--json")
    assert shell(*pause).code == 1
    assert shell(*pause, "--module", "outage_app").json["paused"] is True
    for mistyped in (("pause", "--by", "bob"), ("resume",)):
        done = shell.inside(*mistyped, "--destination", "bank (life)")
        assert (done.code, "'bank (live)'" in done.err) == (1, True)
    assert shell.inside("pause", "--destination", "bank (live)", "--by", " ").code == 1
    assert [limit["paused_by"] for limit in shell.inside("limits", "--json").json] == ["ann"]
    assert shell.inside("resume", "--destination", "bank (live)").code == 0
    assert [limit["paused_by"] for limit in shell.inside("limits", "--json").json] == [None]


@pytest.mark.parametrize(
    "words",
    [
        "pause",
        "pause --destination bank",
        "pause report --destination bank --by ann",
        "pause report --by ann",
        "resume report --destination bank",
    ],
)
def test_an_ambiguous_command_is_a_usage_error(shell: Terminal, words: str) -> None:
    done = shell.inside(*words.split())
    assert (done.code, "--destination" in done.err) == (2, True)


@pytest.mark.parametrize("verb", ["pause", "resume"])
def test_a_task_without_a_schedule_gets_advice_that_fits_it(terminal, verb):
    terminal.inside("migrate")
    done = terminal.inside(verb, "shop_app.fails")
    assert (done.code, f"'effectlog {verb} --destination NAME'" in done.err, "queue=" in done.err) == (
        1,
        True,
        True,
    )
