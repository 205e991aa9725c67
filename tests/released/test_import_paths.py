"""What a program imports from an earlier build's module, it imports from there on every later one."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
import yaml
from hatchling.builders.wheel import WheelBuilder
from released.face.__main__ import all_paths
from released.face.exported import exported, face_of
from released.face.narrower import narrower
from released.face.offered import FOR_PROGRAMS, FOR_STORES, offered
from support.released_builds import FIRST, RELEASES, SECOND, environment_of, laid_out

import effectlog

PATHS = yaml.safe_load(
    Path(__file__).with_name("face").joinpath("import_paths.yaml").read_text(encoding="utf-8")
)


@pytest.fixture(scope="module")
def today() -> dict[str, list[object]]:
    """Name: what it is today, in each module that offers one of that name."""
    found: dict[str, list[object]] = {}
    for names in offered(FOR_PROGRAMS | FOR_STORES).values():
        for name, value in names.items():
            found.setdefault(name, []).append(value)
    return found


@pytest.mark.parametrize("path", PATHS)
def test_a_name_is_still_found_where_it_was(path: str, today: dict[str, list[object]]) -> None:
    try:
        module = import_module(path)
    except ModuleNotFoundError:
        pytest.fail(f"{path} has moved: add a row for it to TODAY in effectlog/_compat/earlier_paths.py")
    gone = [name for name in PATHS[path] if not hasattr(module, name)]
    assert not gone, f"{path} no longer has {gone}: import them there from where they are now"
    others = [
        name for name in PATHS[path] if not any(getattr(module, name) is value for value in today[name])
    ]
    assert not others, f"{path} has {others}, but not the ones that effectlog offers today"
    if path == "effectlog.testing.crash_matrix":  # Else it hides the function from the other tests.
        del effectlog.testing.crash_matrix


@pytest.mark.parametrize(
    "program",
    [
        "import effectlog; assert effectlog.tasks.Task is effectlog.Task",
        "import effectlog; assert effectlog.retry.Retry is effectlog.Retry",
        "import effectlog.tasks as tasks; from effectlog import Task; assert tasks.Task is Task",
        "import effectlog.destinations as d; assert d.payments.ADYEN is d.ADYEN and not hasattr(d, 'pay')",
        "from effectlog.store import commands; import effectlog; assert effectlog.store.outcomes.Done",
        "from effectlog.effects import effect; import effectlog; assert effect is effectlog.effect",
        "from effectlog.worker import Worker; import effectlog; assert Worker is effectlog.Worker",
        "from effectlog.sync import SyncLog; import effectlog.log; assert SyncLog is effectlog.log.SyncLog",
        "import effectlog; assert effectlog.decorators.task.Task is effectlog.Task",
        "import effectlog.worker; assert effectlog.worker.worker.Worker is effectlog.worker.Worker",
        "from effectlog import telemetry; assert telemetry.settings.configure is telemetry.configure",
        "from effectlog.codec.jsoncodec import *; JsonCodec()",
        "import effectlog.testing.crash_matrix; from effectlog.testing import crash_matrix as c; assert callable(c)",
        "import pickle; assert pickle.loads(b'ceffectlog.run\\nRun\\n.').__name__ == 'Run'",
    ],
)
def test_a_program_begins_with_an_earlier_path(program: str) -> None:
    """Each in a process of its own, since the order of imports matters, and warnings are errors."""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)


def test_a_release_would_add_no_path_that_is_not_offered() -> None:
    """Every recorded path stays for good, so none may get there because a public name is defined in it."""
    added = {path for path, names in all_paths().items() if names != PATHS.get(path)}
    assert added <= (FOR_PROGRAMS | FOR_STORES).keys()
    assert not [path for path in FOR_PROGRAMS | FOR_STORES if "._" in path]


def test_a_name_that_never_was_is_refused_as_before() -> None:
    assert not hasattr(effectlog, "sleeep")
    with pytest.raises(ModuleNotFoundError, match=r"effectlog\.taskz"):
        import_module("effectlog.taskz")


@pytest.mark.slow
def test_every_recorded_path_works_from_a_wheel(tmp_path: Path) -> None:
    """The wheel also has one top-level package. The process finds nothing of the checkout."""
    wheel = next(WheelBuilder(str(Path(__file__).parents[2])).build(directory=str(tmp_path)))
    shutil.unpack_archive(wheel, site := tmp_path / "site", "zip")
    assert [path.name for path in site.iterdir() if path.suffix != ".dist-info"] == ["effectlog"]
    program = [f"from {path} import {', '.join(names)}" for path, names in PATHS.items()]
    program += [f"import effectlog; assert effectlog.__file__.startswith({str(site)!r})"]
    subprocess.run([sys.executable, "-W", "error", "-c", "\n".join(program)], check=True, cwd=site)


def test_star_imports_bring_no_new_name_that_shadows_a_users_own() -> None:
    """A new function is imported by its name, and stays out of ``__all__``."""
    assert {name for name in effectlog.__all__ if name.islower()} == {
        "current_attempt",
        "current_log",
        "current_transaction",
        "durable_task",
        "effect",
        "fact",
        "join",
        "operation_id",
        "signal",
        "sleep",
        "sleep_until",
    }


@pytest.mark.parametrize("build", RELEASES)
def test_every_name_in_a_public_modules_all_is_still_there(build: str) -> None:
    names = [*exported(laid_out(build, "effectlog"))]
    assert ("effectlog.telemetry", "configure") in names
    assert [one for one in names if not hasattr(import_module(one[0]), one[1])] == []


REDEFINED = {
    FIRST: {"EffectLog", "producing", "resolving", "unwatch", "watch"},
    SECOND: {"Counts", "resolving", "unwatch", "watch"},
}
"""What had changed by the third build, which holds: telemetry's hooks, and ``EffectLog.administration``."""


@pytest.mark.gate_runs(*RELEASES[:2], RELEASES[-1])
@pytest.mark.slow
@pytest.mark.history
@pytest.mark.parametrize("build", RELEASES)
def test_every_name_in_a_public_modules_all_takes_the_calls_that_it_took(build: str, tmp_path: Path) -> None:
    """The recorded face has signatures only of the names in ``offered.py``, so this asks the build itself."""
    environment = environment_of(build)
    environment["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[1])
    command = [sys.executable, "-m", "released.face.exported"]
    then = json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment))
    lost = [*narrower(then, face_of(exported(laid_out(build, "effectlog"))))]
    assert {one.partition(":")[0].rpartition(".")[2] for one in lost} == REDEFINED.get(build, set()), lost
