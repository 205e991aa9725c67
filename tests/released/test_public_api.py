"""Every call, flag, field and status that programs could use of an earlier build is still as it was."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from released.face.__main__ import FILES, recorded
from released.face.narrower import narrower
from support.released_builds import LATEST, RELEASES, THIRD, laid_out


def compare(name: str, now: dict[str, Any]) -> None:
    before = recorded(name)
    lost = "\n".join(narrower(before, now))
    assert not lost, f"programs of earlier builds would notice:\n{lost}"
    assert before == now, "there is more than is recorded: run `PYTHONPATH=tests python -m released.face`"


@pytest.mark.parametrize("name", ["python_names", "commands", "package"])
def test_what_is_declared_is_as_wide_as_before(name: str) -> None:
    compare(name, FILES[name]())


@pytest.mark.history
@pytest.mark.gate_runs(f"{LATEST}-*")
@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("commit", RELEASES[RELEASES.index(THIRD) :])  # The first two had no record.
def test_the_record_still_has_all_that_a_release_recorded(commit: str, name: str) -> None:
    """The other tests hold the build to the record, which somebody could narrow by hand."""
    face = "tests/released/face"
    released = yaml.safe_load((laid_out(commit, face) / face / f"{name}.yaml").read_text(encoding="utf-8"))
    assert list(narrower(released, recorded(name))) == []


@pytest.mark.slow
def test_what_a_log_at_work_shows_is_still_there() -> None:
    """In a process of its own, whose telemetry, logging and tasks are nobody else's."""
    script = (
        "import yaml; from released.face.__main__ import FILES; print(yaml.safe_dump(FILES['at_work']()))"
    )
    found = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, env=found
    )
    assert done.returncode == 0, done.stderr
    compare("at_work", yaml.safe_load(done.stdout))


@pytest.mark.parametrize(
    ("before", "now", "lost"),
    [
        ("(a, b=1)", "(a, b=1, c=2, *, d=3)", []),
        ("(a, b=1)", "(b=1, a=2)", ["a has another position", "b has another position"]),
        ("(a, b=1)", "(a, *, b=1)", ["b can't be given by position"]),
        ("(a, b=1)", "(a, c=1)", ["b has another position", "b= is gone"]),
        ("(a, b=1)", "(a, b)", ["b has to be given"]),
        ("(a, b=1)", "(a, b=2)", ["b was 1 by default, and is 2"]),
        ("(a)", "(a, *, c)", ["c has to be given"]),
        ("(a)", "(a, /)", ["a= is gone"]),
        ("(a, /)", "(x)", []),
        ("(a)", "(*args, **kwargs)", []),
        ("(*args, **kwargs)", "(a=1)", ["*args is gone", "**kwargs is gone"]),
        ("(a)", "async (a)", ["was not async, and is"]),
        (["pending", "held"], ["held", "new"], ["pending is gone"]),
        ({"status": 0, "object": ["id"]}, {"status": 1, "object": ["id", "new"]}, ["status was 0, and is 1"]),
    ],
)
def test_what_is_narrower_is_found(before: Any, now: Any, lost: list[str]) -> None:
    assert [text.removeprefix("x: ") for text in narrower({"x": before}, {"x": now})] == lost
