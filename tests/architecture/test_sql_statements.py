"""A statement that nobody uses rots, and a name that no file has fails only when it is needed."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import effectlog.store
from effectlog.store.sql.statements import statements

STORE = Path(effectlog.store.__file__).parent
DIALECTS = sorted(folder.name for folder in STORE.iterdir() if (folder / "statements.sql").exists())
RUN_A_STATEMENT = {"_rows", "fetch", "fetch_rows", "_fetch_for", "write", "write_rows"}


def strings_in(dialect: str) -> set[str]:
    """Every string constant in the dialect's modules: statements are named by them."""
    files = (STORE / dialect).rglob("*.py")
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
    return {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def names_asked_for(dialect: str) -> set[str]:
    """The constants in ``SQL["name"]``, ``fetch("name")`` and the like, shared code included."""
    found = set()
    for file in (*(STORE / dialect).rglob("*.py"), *(STORE / "sql").rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            match node:
                case ast.Subscript(value=ast.Name(id="SQL"), slice=ast.Constant(value=str(name))):
                    found.add(name)
                case ast.Call(
                    func=ast.Attribute(attr=called) | ast.Name(id=called),
                    args=[ast.Constant(value=str(name)), *_]
                    | [ast.Name(id="connection"), ast.Constant(value=str(name)), *_],
                ) if called in RUN_A_STATEMENT and name.islower():
                    found.add(name)
    return found


@pytest.mark.parametrize("dialect", DIALECTS)
def test_every_statement_is_used(dialect: str) -> None:
    strings = strings_in(dialect)
    strings |= strings_in("")  # What both dialects put together from their statements.
    used = {name for name in statements(dialect) if name in strings or _is_condition(name, strings)}
    assert set(statements(dialect)) - used == set()


@pytest.mark.parametrize("dialect", DIALECTS)
def test_every_name_that_code_asks_for_is_there(dialect: str) -> None:
    asked = names_asked_for(dialect)
    assert asked
    assert asked - set(statements(dialect)) == set()


def _is_condition(name: str, strings: set[str]) -> bool:
    """One that is put together, as in f"find_runs_where_{field}"."""
    stem, where, field = name.partition("_where_")
    return bool(where) and f"{stem}{where}" in strings and field in strings
