"""Danger: a check in a ``*_warnings.py`` of the core begins to decide how a run goes."""

from __future__ import annotations

import ast

import pytest
from support import ROOT

CHECKS = sorted((ROOT / "effectlog" / "_core").rglob("*_warnings.py"))
ACTIONS = {
    "commit",
    "Commit",
    "post",
    "post_mark",
    "record_outcome",
    "finish",
    "end",
    "hold",
    "refuse",
    "misuse",
}


def actions_in(text: str) -> list[str]:
    nodes = list(ast.walk(ast.parse(text)))
    called = [ast.unparse(node.func).rpartition(".")[2] for node in nodes if isinstance(node, ast.Call)]
    return [*ACTIONS.intersection(called), *("raise" for node in nodes if isinstance(node, ast.Raise))]


def test_no_check_writes_stops_or_raises() -> None:
    assert len(CHECKS) > 1
    assert {path.name: found for path in CHECKS if (found := actions_in(path.read_text("utf-8")))} == {}


@pytest.mark.parametrize("planted", ["attempt.end(Held(why))", "attempt.engine.post(mark)", "raise error"])
def test_a_check_that_acts_is_caught(planted: str) -> None:
    assert actions_in(planted)
