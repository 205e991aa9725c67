"""The pins cover what ``pyproject.toml`` asks for. If one of these tests fails, run ``.ci/pin``."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
_, DATE, *PINS = (ROOT / ".ci/constraints.txt").read_text(encoding="utf-8").splitlines()


def test_the_file_has_a_date_and_exact_versions_but_no_address() -> None:
    assert re.fullmatch(r"# released before: [\d-]{10}T[\d:]{8}Z", DATE)
    assert [line for line in PINS if not re.fullmatch(r"[\w.-]+==[\w.]+( ; [^/]+)?", line)] == []


@pytest.mark.parametrize("platform", ["linux", "darwin", "win32"])
@pytest.mark.parametrize("python", PYTHONS)
def test_each_dependency_has_a_pin_within_its_range(python: str, platform: str) -> None:
    machine = {"python_full_version": f"{python}.0", "sys_platform": platform}
    pinned = {
        pin.name: str(pin.specifier).removeprefix("==")
        for pin in map(Requirement, PINS)
        if pin.marker is None or pin.marker.evaluate(machine)
    }
    for lines in [PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()]:
        for wanted in map(Requirement, lines):
            if wanted.name != PROJECT["name"]:
                version = pinned[canonicalize_name(wanted.name)]
                assert wanted.specifier.contains(version, prereleases=True), wanted
