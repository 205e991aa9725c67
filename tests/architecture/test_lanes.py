"""Danger: a run of the tests is green because it left something out, or tried it a second time."""

from __future__ import annotations

import gc
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support import lanes

ROOT = Path(__file__).parents[2]
PLANTED = {
    "system/crash/test_planted.py": """
import pytest

def test_passes(): ...

@pytest.mark.parametrize("store", ["postgres"])
def test_needs_a_server(store): ...

@pytest.mark.long
def test_takes_minutes(): ...

def test_skips():
    pytest.skip("no such tool")

def test_skips_for_a_listed_reason():
    pytest.skip("Windows has no fork")
""",
    "web/test_planted.py": "import pytest\npytest.importorskip('no_such_framework')\n",
    "cli/test_planted.py": """
import pytest
tries = []

@pytest.mark.paced
def test_passes_at_the_second_try():
    tries.append(1)
    assert len(tries) == 2
""",
}
TABLE = """
import pytest

@pytest.mark.gate_runs("a-*", "b-2")
@pytest.mark.parametrize("row", ["a-1", "a-2", "b-1", "b-2"])
def test_table(row): ...
"""


def outcomes(folder: Path, *arguments: str, lane: str = "", planted: dict[str, str] = PLANTED) -> set[str]:
    """Run the planted tests with the project's settings, and return what didn't skip."""
    shutil.copy(ROOT / "pyproject.toml", folder)
    for file in (
        "conftest.py",
        *(
            f"support/{name}.py"
            for name in ("__init__", "lanes", "own_tasks", "platforms", "postgres_server", "shared_folders")
        ),
    ):
        (folder / "tests" / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / "tests" / file, folder / "tests" / file)
    for file, text in planted.items():
        (folder / "tests" / file).parent.mkdir(parents=True)
        (folder / "tests" / file).write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-n0", "-rpfE", "--continue-on-collection-errors", *arguments],
        cwd=folder,
        env=os.environ | {lanes.LANE: lane, "CI": "true"},
        capture_output=True,
        text=True,
        check=False,
    )
    told = (
        line.split() for line in done.stdout.splitlines() if line.startswith(("PASSED", "FAILED", "ERROR"))
    )
    return {f"{outcome} {name.rpartition('::')[2]}" for outcome, name, *_ in told}


def test_a_bare_run_takes_readmes_part_and_a_lane_fails_a_skip_that_is_another_lanes(tmp_path: Path) -> None:
    assert outcomes(tmp_path, lane="readme") == {
        "PASSED test_passes",
        "FAILED test_skips",
        "FAILED test_skips_for_a_listed_reason",
    }


def test_the_gates_suite_runs_the_part_of_the_core_that_a_bare_run_leaves_out(tmp_path: Path) -> None:
    planted = {
        "system/crash/test_a.py": "def test_first(): ...",
        "store/sql/test_b.py": "def test_rest(): ...",
    }
    (of_suite,) = re.findall(r'lane suite dev "(.*) and \$in_gate"', (ROOT / ".ci/run").read_text("utf-8"))
    assert outcomes(tmp_path, planted=planted) == {"PASSED test_first"}
    assert outcomes(tmp_path, "-m", of_suite, planted={}) == {"PASSED test_rest"}
    assert outcomes(tmp_path, "-m", "core", planted={}) == {"PASSED test_first", "PASSED test_rest"}


def test_a_run_that_names_its_tests_gets_all_but_the_long_ones_and_one_try_of_each(tmp_path: Path) -> None:
    assert outcomes(tmp_path, "tests", lane="windows") == {
        "PASSED test_passes",
        "PASSED test_needs_a_server[postgres]",
        "FAILED test_skips",
        "ERROR tests/web/test_planted.py",
        "FAILED test_passes_at_the_second_try",
    }


@pytest.mark.parametrize(
    ("options", "rows"),
    [(["-m", "not nightly"], "a-1 a-2 b-2"), (["-m", "nightly"], "b-1"), ([], "a-1 a-2 b-1 b-2")],
    ids=["gate", "nightly", "named"],
)
def test_the_gate_and_the_nightly_run_divide_a_table_and_a_named_run_gets_all_of_it(
    tmp_path: Path, options: list[str], rows: str
) -> None:
    found = outcomes(tmp_path, "tests", *options, planted={"cli/test_table.py": TABLE})
    assert found == {f"PASSED test_table[{row}]" for row in rows.split()}


def test_the_gate_samples_only_the_repeats_on_postgres_of_code_that_both_stores_share(tmp_path: Path) -> None:
    table = """
import pytest

@pytest.mark.parametrize("row", range(6))
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_{0}_on_both(store, row): ...

@pytest.mark.parametrize("row", range(2))
@pytest.mark.parametrize("store", ["postgres"])
def test_{0}_on_one(store, row): ...
"""
    planted = {f"{folder}/test_table.py": table.format(folder) for folder in ("cli", "store")}
    found = outcomes(tmp_path, "tests", "-m", "nightly", planted=planted)
    assert found == {f"PASSED test_cli_on_both[postgres-{row}]" for row in (1, 2, 3, 4)}


def test_a_pattern_that_names_no_case_is_an_error(tmp_path: Path) -> None:
    renamed = TABLE.replace('"b-2"]', '"c-2"]')
    assert outcomes(tmp_path, "tests", planted={"cli/test_table.py": renamed}) == {
        "ERROR tests/cli/test_table.py"
    }


@pytest.mark.parametrize("script", ["run", "nightly"])
def test_a_script_lists_each_of_its_steps_for_the_hosted_workflow(script: str) -> None:
    path = ROOT / ".ci" / script
    started = re.findall(r"\b(?:step|lane) ([\w.-]+) ", re.sub(r"#.*", "", path.read_text(encoding="utf-8")))
    listed = json.loads(subprocess.check_output(["bash", path, "--list"]))
    assert set(listed) == set(started) - {"environments"}


def test_every_place_that_the_lanes_name_exists() -> None:
    places = " ".join(
        [lanes.CORE, lanes.README, lanes.SAMPLED_ON_POSTGRES, *lanes.NEEDED_IN.values()]
    ).split()
    assert [place for place in places if not lanes.found_at(place)] == []


def test_no_full_collection_stops_a_test_halfway() -> None:
    before = gc.get_stats()[2]["collections"]
    kept = [[] for _ in range(len(gc.get_objects()) + 500_000)]  # Enough for Python to want one.
    assert gc.get_stats()[2]["collections"] == before, len(kept)
