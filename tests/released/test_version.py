"""Danger: two builds that store different things can't be told apart."""

from importlib import metadata
from pathlib import Path

from support.terminal import Terminal

import effectlog

CHANGELOG = Path(__file__).parents[2] / "docs" / "changelog.md"


def test_the_package_the_command_line_and_the_changelog_name_one_version(tmp_path: Path) -> None:
    version = effectlog.__version__
    assert metadata.version("effectlog") == version, "install the package again"
    assert Terminal(tmp_path).inside("--version").out == f"effectlog, version {version}\n"
    assert CHANGELOG.read_text(encoding="utf-8").split("\n## ")[1].split()[0] == version
