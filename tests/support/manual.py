"""The pages of the manual, and the files that they tell their reader to save."""

from __future__ import annotations

import re

from support import ROOT

DOCS = ROOT / "docs"
PAGES = sorted(path for path in DOCS.rglob("*.md") if path.parent.name != "api")
"""Every page but the generated ones."""


def read_page(name: str) -> str:
    return (DOCS / name).read_text(encoding="utf-8")


def saved_files(page: str) -> dict[str, str]:
    """The blocks that begin with a comment such as ``# shop.py``, by that name."""
    return {name: code for code, name in re.findall(r"(?ms)^```\w+\n(# ([\w/]+\.\w+)\n.*?)^```", page)}
