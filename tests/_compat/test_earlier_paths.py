"""Danger: an earlier import path gives a copy of a module, or an empty one, and a program's patch misses."""

from __future__ import annotations

import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import effectlog
from effectlog._compat.earlier_paths import TODAY

PACKAGE = Path(effectlog.__file__).parent


@pytest.mark.parametrize("path", sorted(TODAY.keys() - {"effectlog.testing.crash_matrix"}))
def test_an_earlier_path_leads_to_todays_code_and_hides_no_file(path: str) -> None:
    earlier = import_module(path)
    for today in map(import_module, TODAY[path].split()):
        assert today.__name__ == today.__spec__.name != path
        assert all(
            getattr(earlier, name) is one for name, one in vars(today).items() if isinstance(one, type)
        )
    place = PACKAGE.joinpath(*path.split(".")[1:])
    assert not place.with_suffix(".py").exists()
    assert not (place / "__init__.py").exists()


def test_a_patch_through_an_earlier_path_reaches_the_product(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("effectlog.context.attempt_or_none", lambda: type("Attempt", (), {"view": "patched"}))
    assert effectlog.current_attempt() == "patched"


@pytest.mark.parametrize(
    "path", ["effectlog.runs.enqueue", "effectlog.worker.outcome", "effectlog.effects.call"]
)
def test_a_private_module_is_not_loaded_again_under_an_earlier_package(path: str) -> None:
    """A second copy would have its own classes and its own state."""
    with pytest.raises(ModuleNotFoundError):
        import_module(path)


@pytest.mark.parametrize(("path", "name"), [("effectlog.effects", "effect"), ("effectlog.worker", "Worker")])
def test_a_star_import_takes_what_it_took(path: str, name: str) -> None:
    assert import_module(path).__all__ == [name]


def test_a_folder_that_an_upgrade_left_behind_hides_no_earlier_path(tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "effectlog")
    (tmp_path / "effectlog" / "worker" / "__pycache__").mkdir(parents=True, exist_ok=True)
    subprocess.run([sys.executable, "-c", "from effectlog.worker import Worker"], check=True, cwd=tmp_path)
