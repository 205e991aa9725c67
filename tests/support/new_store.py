"""Copies a migrated SQLite file, because migrating takes longer than many a test."""

from __future__ import annotations

import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from effectlog import EffectLog


@cache
def _migrated() -> bytes:
    def migrate(path: Path) -> bytes:
        with EffectLog(path, check_store=False):
            pass
        return path.read_bytes()

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as off_the_loop:
        return off_the_loop.submit(migrate, Path(folder, "runs.db")).result()


def new_store(folder: Path) -> str:
    """Return the path of ``runs.db`` in this folder, with the tables and without a row."""
    path = folder / "runs.db"
    path.touch(0o600, exist_ok=False)
    path.write_bytes(_migrated())
    return str(path)
