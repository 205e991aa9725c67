"""Danger: the manual's table lacks a command, or lists one that doesn't exist."""

from __future__ import annotations

import re

from support.manual import read_page

from effectlog.cli.main import COMMANDS


def test_the_table_lists_each_command_once() -> None:
    page = read_page("reference/commands.md")
    assert sorted(re.findall(r"(?m)^\| `([a-z-]+)` \|", page)) == sorted(COMMANDS)
