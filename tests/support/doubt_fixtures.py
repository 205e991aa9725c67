"""What most tests of doubt need: a log on a file of the test's own, and a wait for a run's state."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from effectlog import EffectLog, Run, RunRecord
from support.new_store import new_store
from support.polling import eventually


@pytest.fixture
def path(tmp_path: Path) -> str:
    return new_store(tmp_path)


@pytest.fixture
async def log(path: str) -> AsyncIterator[EffectLog]:
    async with EffectLog(path, check_store=False) as opened:
        yield opened


@pytest.fixture(params=["sqlite", "postgres"])
def each_store(request: pytest.FixtureRequest, path: str) -> str:
    return path if request.param == "sqlite" else str(request.getfixturevalue("postgres_database"))


Until = Callable[..., Awaitable[RunRecord]]


@pytest.fixture
def until() -> Until:
    """Wait until a run is in one of these states and give its record."""

    async def wait(run: Run[Any], *states: str, timeout: float = 20.0) -> RunRecord:
        return await eventually(run.record, lambda record: record.state in states, timeout=timeout)

    return wait
