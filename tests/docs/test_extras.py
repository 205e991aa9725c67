"""Danger: a message names packages that the extra no longer has, or an extra installs another project."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"]


def packages(requirements: list[str]) -> set[str]:
    return {re.split(r"[^\w-]", requirement)[0] for requirement in requirements}


def test_messages_install_what_their_extra_has() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "effectlog").rglob("*.py"))
    said = re.findall(r"needs? the extra '([\w-]+)': pip install ([\w '\[\]-]+)", source)
    assert {extra: packages(shlex.split(names)) for extra, names in said} == {
        extra: packages(requirements)
        for extra, requirements in EXTRAS.items()
        if extra not in ("dev", "test")
    }


def test_the_extra_for_tests_refers_to_this_project() -> None:
    (own,) = (each for each in EXTRAS["dev"] if "metrics" in each)
    assert packages([own]) == {PROJECT["name"]}
