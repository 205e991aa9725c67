"""Lays out a released build, from git, so that a test can run its programs, and run programs on it.

Nothing of it is copied into the tree, where a later change could mend what it was. Every test may use it.
"""

from __future__ import annotations

import atexit
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import cache
from importlib.metadata import version
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIRST, SECOND, THIRD, FOURTH, FIFTH = "647e976", "6eef58e", "23a7a89", "5665f57", "30e28e9"
_WHOLE_NAMES = {
    FIRST: "647e976c0052dd5a395631408ede764be420d868",
    SECOND: "6eef58e855eda220bf7c4b92f63bb7296bc7c8c3",
    THIRD: "23a7a89a9b56c2e58dfbd4626b10f24f79bf8498",
    FOURTH: "5665f57c150191385ef917a33e1ac1c0e8875498",
    FIFTH: "30e28e9251cde58b3b96931c3f675fbe73a0a245",
}
_AIOSQLITE = "0.22.1"
"""What the first two builds work with: they reach into its connections."""


@cache
def laid_out(commit: str, *paths: str) -> Path:
    """Return a new folder that holds these files and folders of the commit, until this process ends.

    Skips the test in a clone without the commit.
    """
    done = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        said = done.stderr.decode().strip()
        fetch = f"git fetch --depth=1 origin {_WHOLE_NAMES.get(commit, commit)}"
        pytest.skip(f"needs the released build {commit}; `{fetch}` brings it ({said})")
    folder = Path(tempfile.mkdtemp(prefix=f"effectlog-{commit}-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none.
        files.extractall(folder)
    return folder


def environment_of(commit: str) -> dict[str, str]:
    """Return the environment for a process in which ``import effectlog`` finds that build.

    Start it in another folder than this source: Python may look there first.
    """
    folder = laid_out(commit, "effectlog")
    if (
        commit in (FIRST, SECOND)
        and version("aiosqlite") != _AIOSQLITE
        and not (folder / "aiosqlite").exists()
    ):
        install = ["pip", "install", "--quiet", "--no-deps", f"--target={folder}", f"aiosqlite=={_AIOSQLITE}"]
        subprocess.run([sys.executable, "-m", *install], check=True)
    return os.environ | {"PYTHONPATH": str(folder)}


def failed_tests(folder: Path, arguments: list[str], environment: dict[str, str] | None = None) -> set[str]:
    """Run pytest in a folder with tests of an earlier build, and return the names of those that fail."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), done.stdout + done.stderr
    print(done.stdout)
    return set(re.findall(r"^(?:FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE))
