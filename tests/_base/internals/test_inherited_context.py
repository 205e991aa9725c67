"""Danger: a pool's thread inherits the attempt that started it, and replays it for another order."""

from __future__ import annotations

import ast
import json
import subprocess
import sys

from support import APPS, ROOT


def seen_by(scene: str) -> object:
    command = [sys.executable, "-X", "thread_inherit_context=1", str(APPS / "inheriting_threads.py"), scene]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=60).stdout)


def test_each_order_is_charged_through_a_shared_pool_and_recorded_in_its_own_run() -> None:
    assert seen_by("shared_pool") == {
        "results": ["ch_A", "ch_B", "ch_C"],
        "sent": ["A", "B", "C"],
        "journal of A": ["charge"],
        "told to bind": False,
    }


def test_a_pool_that_an_effect_started_keeps_no_operation_id() -> None:
    assert seen_by("pool_of_an_effect") == "none"


def test_only_a_context_that_is_handed_over_has_the_attempt() -> None:
    assert seen_by("ways") == {
        "a bare thread": False,
        "a copy made in a bare thread": False,
        "a loop in a bare thread": False,
        "bind": True,
        "to_thread": True,
        "anyio": True,
        "asgiref": True,
        "a copied context": True,
        "Thread(context=)": True,
        "the application's own variable": True,
        "the run's carried variable": False,
        "that through bind": True,
        "that outside an attempt": True,
    }


def test_every_context_variable_has_the_prefix_by_which_it_is_withheld() -> None:
    names = [
        node.args[0].value
        for file in (ROOT / "effectlog").rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("ContextVar")
    ]
    assert "effectlog_place" in names
    assert [name for name in names if not name.startswith("effectlog_")] == []
