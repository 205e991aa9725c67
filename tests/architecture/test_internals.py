"""Danger: code that depends on other people's internals spreads, and a new Python breaks it in ten places."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "effectlog"
ROOM = PACKAGE / "_base" / "internals"
READS = re.compile(
    r"_getframe|currentframe|walk_stack|inspect\.stack|\.f_(?:locals|globals|back|code)|tb_frame|cr_await"
    r"|_current_(?:frames|exceptions)|gc\.get_|from gc |getrefcount|register_at_fork|Thread\.start ="
)


def test_only_one_folder_reads_frames_or_the_collector_or_hooks_forks_and_threads() -> None:
    readers = {path for path in PACKAGE.rglob("*.py") if READS.search(path.read_text(encoding="utf-8"))}
    assert readers == {*ROOM.glob("[!_]*.py")}


@pytest.mark.parametrize("path", sorted(ROOM.glob("[!_]*.py")), ids=lambda path: path.name)
def test_each_file_there_names_its_tests(path: Path) -> None:
    """``test_prose.py`` checks that they exist."""
    assert re.search(r"Tested\s+in\s+``[\w/]*test_\w+\.py``", path.read_text(encoding="utf-8"))
