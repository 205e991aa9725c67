"""Danger: a package is tested somewhere else, or nowhere, and who changes it does not find its tests."""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE, TESTS = ROOT / "effectlog", ROOT / "tests"
ROOMS = sorted(
    path.parent.relative_to(PACKAGE).as_posix()
    for path in PACKAGE.glob("*/**/__init__.py")
    if "management" not in path.parts  # Django prescribes these folders.
)
BESIDE = {
    "apps": "programs that processes of tests run",
    "architecture": "what the source itself promises: imports, names, statements",
    "released": "programs and stores of earlier builds on this one",
    "support": "what tests share",
    "system": "the whole product: under kills, faults and fuzzing, behind queues, and in type checkers",
    "_core/effects/beside": "effects that run side by side in one attempt",
    "store/rules/exploration": "every order of events in the rules",
}
"""The folders of tests that mirror nothing, and what each is about."""


@pytest.mark.parametrize("room", ROOMS)
def test_every_package_has_its_tests_at_the_same_path(room: str) -> None:
    assert list((TESTS / room).rglob("test_*.py")), f"effectlog/{room} has no tests in tests/{room}"


def mirrors(folder: Path) -> bool:
    """Whether it is named after a package, a module with many tests, or a folder of the repository."""
    module = PACKAGE / folder.with_suffix(".py")
    return folder.as_posix() in (*ROOMS, "benchmarks", "docs", "examples") or module.is_file()


def test_every_other_folder_is_named_with_what_it_is_about() -> None:
    files = (path for path in TESTS.rglob("*/*.*") if "__pycache__" not in path.parts)  # Which stays behind.
    others = {folder for path in files if not mirrors(folder := path.parent.relative_to(TESTS))}
    named = {next((name for name in BESIDE if folder.is_relative_to(name)), str(folder)) for folder in others}
    assert named == set(BESIDE)
