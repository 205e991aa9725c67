"""Like ``on_each_store``, but no SQLite file exists yet, and the log skips the store check."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from effectlog import EffectLog


@pytest.fixture(params=["sqlite", "postgres"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "runs.db")
    return str(request.getfixturevalue("postgres_database"))


@pytest.fixture
async def log(store: Any) -> AsyncIterator[EffectLog]:
    async with EffectLog(store, check_store=False) as opened:
        yield opened
