"""Danger: prose in the source grows past the window of whoever reads it. Code is the formatter's business."""

from __future__ import annotations

import ast
import io
import tokenize
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WIDEST = 110
FOLDERS = ("effectlog", "tests", "benchmarks", "examples")
SOURCES = sorted(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))
TABLE = ("==", "``", "|", "name  ")
"""How a row of a table begins."""


def wide_prose(text: str) -> list[tuple[int, str]]:
    """The lines of comments and docstrings that are too wide, apart from tables and addresses."""
    lines = text.splitlines()
    if all(len(line) <= WIDEST for line in lines):
        return []  # Most files, and parsing them all takes seconds.
    numbers = set[int]()
    for node in ast.walk(ast.parse(text)):
        if (
            isinstance(node, ast.Expr)
            and isinstance(node.value, ast.Constant)
            and isinstance(node.value.value, str)
        ):
            numbers.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.COMMENT and token.line.lstrip().startswith("#"):
            numbers.add(token.start[0])
    wide = [(number, lines[number - 1]) for number in sorted(numbers) if len(lines[number - 1]) > WIDEST]
    return [found for found in wide if not found[1].lstrip().startswith(TABLE) and "://" not in found[1]]


@pytest.mark.parametrize("folder", FOLDERS)
def test_prose_fits_a_window(folder: str) -> None:
    found = {
        str(path.relative_to(ROOT)): wide
        for path in SOURCES
        if path.relative_to(ROOT).parts[0] == folder
        and (wide := wide_prose(path.read_text(encoding="utf-8")))
    }
    assert found == {}


def test_comments_of_statements_fit_a_window() -> None:
    lines = [
        line for path in (ROOT / "effectlog").rglob("*.sql") for line in path.read_text("utf-8").splitlines()
    ]
    assert [line for line in lines if line.lstrip().startswith("--") and len(line) > WIDEST] == []


def test_a_wide_comment_and_a_wide_docstring_are_caught() -> None:
    wide = "x" * WIDEST
    assert [
        number for number, _ in wide_prose(f'"""{wide}"""\n# {wide}\n"""| {wide}"""\nvalue = "{wide}"\n')
    ] == [1, 2, 3]
    assert wide_prose(f'"""A table.\n\n| {wide}\n"""\n# see https://example.com/{wide}\n') == []
