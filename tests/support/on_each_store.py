"""A log on each store, and ways to wait for a run's state and its questions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from effectlog import EffectLog, QuestionRecord, Run, RunRecord
from support.new_store import new_store


@pytest.fixture(params=["sqlite", "postgres"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return new_store(tmp_path)
    return str(request.getfixturevalue("postgres_database"))


@pytest.fixture
async def log(store: str) -> AsyncIterator[EffectLog]:
    async with EffectLog(store) as opened:
        yield opened


async def reached(run: Run[Any], *states: str, timeout: float = 30.0) -> RunRecord:
    """Wait until a run is in one of these states."""
    async with asyncio.timeout(timeout):
        while (record := await run.record()).state not in states:
            await asyncio.sleep(0.01)
    return record


async def asked(run: Run[Any], count: int = 1) -> list[QuestionRecord]:
    """Wait until the run is held over so many open questions."""
    async with asyncio.timeout(30):
        while True:
            record = await reached(run, "held")
            found = [question for question in record.questions if question.open]
            if len(found) == count:
                return found
            await asyncio.sleep(0.01)


@pytest.fixture(name="reached")
def _reached() -> Callable[..., Awaitable[RunRecord]]:
    return reached


@pytest.fixture(name="asked")
def _asked() -> Callable[..., Awaitable[list[QuestionRecord]]]:
    return asked
