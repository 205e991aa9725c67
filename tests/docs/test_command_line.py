"""Danger: the manual's table lacks a command, or lists one that doesn't exist."""

from __future__ import annotations

import re
from pathlib import Path

from effectlog.cli.main import COMMANDS


def test_the_table_lists_each_command_once() -> None:
    page = (Path(__file__).parents[2] / "docs" / "command_line.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"(?m)^\| `([a-z-]+)` \|", page)) == sorted(COMMANDS)
