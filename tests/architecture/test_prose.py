"""Danger: prose sends its reader to a file that has moved."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = ("effectlog", "tests", "examples", "benchmarks", "docs")
FILES = [f"/{path.relative_to(ROOT).as_posix()}" for name in FOLDERS for path in (ROOT / name).rglob("*.*")]
SOURCES = sorted((ROOT / "effectlog").rglob("*.py"))
PAGES = [
    *ROOT.glob("docs/contributing/*.md"),
    *ROOT.glob("tests/**/README.md"),
]
OF_USERS = {"app/tasks.py"}
"""Examples of a user's own files."""


def missing_files(text: str) -> list[str]:
    named = set(re.findall(r"`([\w/]+\.(?:py|sql))`", text)) - OF_USERS
    return sorted(name for name in named if not any(file.endswith(f"/{name}") for file in FILES))


def test_every_file_that_prose_names_exists() -> None:
    found = {path: missing_files(path.read_text(encoding="utf-8")) for path in (*SOURCES, *PAGES)}
    assert {path: names for path, names in found.items() if names} == {}


def test_a_file_that_is_gone_is_caught() -> None:
    assert missing_files("See ``codec/tags.py`` and `effects/call.py`.") == ["codec/tags.py"]
