"""Danger: a user looks a warning's code up, and the page doesn't have it."""

from __future__ import annotations

import ast
import re

from support import ROOT
from support.manual import read_page

PAGE = read_page("reference/warnings.md")
ISSUERS = {"warn", "warn_caller", "warn_of_task", "_warn_of_run", "coded"}
"""The functions whose first argument is a code."""
TREES = {path: ast.parse(path.read_text(encoding="utf-8")) for path in (ROOT / "effectlog").rglob("*.py")}
CALLS = [node for tree in TREES.values() for node in ast.walk(tree) if isinstance(node, ast.Call)]


def last_name(node: ast.expr) -> str:
    return getattr(node, "attr", None) or getattr(node, "id", "")


def first_arguments() -> list[ast.expr]:
    direct = [call.args[0] for call in CALLS if last_name(call.func) in ISSUERS]
    bound = [call for call in CALLS if last_name(call.func) == "partial"]
    return direct + [call.args[1] for call in bound if last_name(call.args[0]) in ISSUERS]


def test_the_page_has_one_entry_for_each_code_and_no_other() -> None:
    issued = {one.value for one in first_arguments() if isinstance(one, ast.Constant)}
    assert sorted(re.findall(r"(?m)^### `(.*)`$", PAGE)) == sorted(issued)


def test_a_code_is_written_out_or_passed_on() -> None:
    """Otherwise the test above wouldn't see it."""
    assert {ast.unparse(one) for one in first_arguments() if not isinstance(one, ast.Constant)} == {"code"}
    names = [node for tree in TREES.values() for node in ast.walk(tree) if isinstance(node, ast.Name)]
    warns = [tree for tree in TREES.values() if re.search(r"\bwarn(_caller)?\(code\b", ast.unparse(tree))]
    assigned = {name for name in names if name.id == "code" and isinstance(name.ctx, ast.Store)}
    assert not [name.lineno for tree in warns for name in ast.walk(tree) if name in assigned]


def test_no_warning_is_issued_without_a_code() -> None:
    raw = [call for call in CALLS if ast.unparse(call.func).startswith("warnings.warn")]
    assert {ast.unparse(call.args[0]).partition("(")[0] for call in raw} == {"coded", "warning"}
