"""Runs the real command line in a folder with a module of tasks."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from support import APPS
from support.terminal import Terminal


@pytest.fixture
def terminal(tmp_path: Path) -> Terminal:
    shutil.copy(APPS / "shop_app.py", tmp_path / "shop_app.py")
    return Terminal(tmp_path)
