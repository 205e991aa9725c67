"""Danger: a script's task has another name than where its file is imported, and its key charges twice."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from effectlog import EffectLog
from effectlog._core.keys import is_same_function

TASKS = """
import multiprocessing
import sys
from effectlog import EffectLog, durable_task, effect

@effect(key="pay", in_doubt="hold")
def pay() -> str:
    print("paid", flush=True)
    return "paid"

@durable_task
def charge() -> str:
    return pay()

def main() -> None:
    with EffectLog(sys.argv[1]) as log:
        log.sync.run(charge.with_options(idempotency_key="order:A-1"))

if __name__ == "__main__":
    if sys.argv[2:]:
        process = multiprocessing.get_context("spawn").Process(target=main)
        process.start()
        process.join()
    else:
        main()
"""
IMPORTED = ["-c", "import app.tasks; app.tasks.main()"]
WAYS = {
    "python app/tasks.py": ("", ["app/tasks.py"], []),
    "python -m app.tasks": ("", ["-m", "app.tasks"], []),
    "import app.tasks": ("", IMPORTED, []),
    "a spawned process": ("", ["app/tasks.py"], ["spawn"]),
}


@pytest.fixture(params=["a package", "a folder"])
def project(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "tasks.py").write_text(TASKS)
    if request.param == "a package":
        (tmp_path / "app" / "__init__.py").touch()
    return tmp_path


def start(project: Path, folder: str, command: list[str], more: list[str]) -> str:
    done = subprocess.run(
        [sys.executable, *command, str(project / "runs.db"), *more],
        cwd=project / folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.gate_runs("a folder-python app/tasks.py", "a package-a spawned process")
@pytest.mark.parametrize("first", WAYS)
async def test_however_the_file_is_started(project: Path, first: str) -> None:
    ways = [WAYS[first], *(WAYS[way] for way in WAYS if way != first)]
    assert "".join(start(project, *way) for way in ways) == "paid\n"
    async with EffectLog(project / "runs.db") as log:
        (run,) = await log.list_runs()
    assert run.task == "app.tasks.charge"


async def test_from_inside_of_its_folder_as_well(project: Path) -> None:
    ways = [("", ["app/tasks.py"], []), ("app", ["tasks.py"], []), ("app", ["-m", "tasks"], [])]
    assert "".join(start(project, *way) for way in ways) == "paid\n"


async def test_who_starts_inside_of_a_package_is_found_outside(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "tasks.py").write_text(TASKS)
    (tmp_path / "app" / "__init__.py").touch()
    ways = [("app", ["tasks.py"], []), ("app", ["-c", "import tasks; tasks.main()"], []), ("", IMPORTED, [])]
    assert "".join(start(tmp_path, *way) for way in ways) == "paid\n"


async def test_runs_of_an_earlier_build_are_found(project: Path) -> None:
    """It called the script's task after the file alone."""
    earlier = """
import sys
from effectlog import EffectLog, durable_task

@durable_task(name="tasks.charge")
def charge() -> str: ...

with EffectLog(sys.argv[1]) as log:
    log.sync.enqueue(charge.with_options(idempotency_key="order:A-1"))
"""
    start(project, "", ["-c", earlier], [])
    assert start(project, "", ["app/tasks.py"], []) == "paid\n"
    assert start(project, "", ["app/tasks.py"], []) == ""
    async with EffectLog(project / "runs.db") as log:
        (run,) = await log.list_runs()
    assert (run.task, run.state) == ("tasks.charge", "succeeded")


async def test_a_project_is_no_package(tmp_path: Path) -> None:
    """Its folder has another name after the next release."""
    (tmp_path / "release_1").mkdir()
    for name, text in (("__init__.py", ""), ("pyproject.toml", ""), ("tasks.py", TASKS)):
        (tmp_path / "release_1" / name).write_text(text)
    start(tmp_path, "", ["release_1/tasks.py"], [])
    async with EffectLog(tmp_path / "runs.db") as log:
        assert [run.task for run in await log.list_runs()] == ["tasks.charge"]


@pytest.mark.parametrize(
    ("stored", "given", "same"),
    [
        ("tasks.pay", "app.tasks.pay", True),
        ("app.tasks.pay", "tasks.pay", True),
        ("__main__.pay", "app.tasks.pay", True),
        ("pay", "app.tasks.pay", False),
        ("other.tasks.pay", "app.tasks.pay", False),
        ("tasks.pay", "app.tasks.repay", False),
        ("asks.pay", "app.tasks.pay", False),
    ],
)
def test_an_effects_record_belongs_to_the_function_by_any_of_its_names(
    stored: str, given: str, *, same: bool
) -> None:
    assert is_same_function(stored, given) is same
