"""A log on a file of its own for each test, and one way to execute a run to its end."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from effectlog import EffectLog
from support.new_store import new_store


@pytest.fixture
async def log(tmp_path: Path) -> AsyncIterator[EffectLog]:
    async with EffectLog(new_store(tmp_path), check_store=False) as opened:
        yield opened
