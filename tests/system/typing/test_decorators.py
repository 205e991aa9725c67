"""The decorators must not hide a wrong call from a type checker, nor make it flag a right one."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.manual import read_page
from support.snippets import code_blocks

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
MARK = "# must fail"


def marked_lines(file: Path) -> list[int]:
    return [n for n, line in enumerate(file.read_text(encoding="utf-8").splitlines(), 1) if MARK in line]


def mypy(*files: Path) -> dict[tuple[str, int], str]:
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--config-file",
        str(ROOT / "pyproject.toml"),
        *map(str, files),
    ]
    shown = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT).stdout
    flagged = {}
    for line in shown.splitlines():
        parts = line.split(":", 3)
        if len(parts) == 4 and " error" in parts[2] and Path(parts[0]).parent.name == HERE.name:
            flagged[Path(parts[0]).name, int(parts[1])] = parts[3]
    return flagged


def pyright(*files: Path) -> dict[tuple[str, int], str]:
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--outputjson"]
    command += map(str, files)
    shown = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT).stdout
    found = json.loads(shown)["generalDiagnostics"]
    return {
        (Path(d["file"]).name, d["range"]["start"]["line"] + 1): d["message"]
        for d in found
        if d["severity"] == "error"
    }


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("checker", [mypy, pyright], ids=["mypy", "pyright"])
def test_right_calls_pass_and_wrong_ones_are_flagged(checker) -> None:
    flagged = checker(HERE / "passes.py", HERE / "fails.py")
    assert sorted(flagged) == [("fails.py", line) for line in marked_lines(HERE / "fails.py")], flagged


@pytest.mark.slow
@pytest.mark.timeout(600)  # Without its cache, mypy needs a minute of a processor.
def test_the_page_on_agents_shows_nothing_that_a_type_checker_flags(tmp_path: Path) -> None:
    page = read_page("guides/agents.md")
    examples = []
    for number, example in enumerate(code_blocks(page, "python")):
        examples.append(tmp_path / f"example_{number}.py")
        examples[-1].write_text(example, encoding="utf-8")
    assert len(examples) > 1
    # With the project's settings, mypy has the frameworks in its cache.
    command = [sys.executable, "-m", "mypy", "--strict", *map(str, examples)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stdout
