"""A log on each store, and ways to wait for a run's state and its questions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from effectlog import EffectLog, QuestionRecord, Run, RunRecord
from support.new_store import new_store
from support.polling import eventually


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
    return await eventually(run.record, lambda record: record.state in states, timeout=timeout)


async def asked(run: Run[Any], count: int = 1) -> list[QuestionRecord]:
    """Wait until the run is held over so many open questions."""

    async def open_questions() -> list[QuestionRecord]:
        return [question for question in (await reached(run, "held")).questions if question.open]

    return await eventually(open_questions, lambda found: len(found) == count, timeout=30)


@pytest.fixture(name="reached")
def _reached() -> Callable[..., Awaitable[RunRecord]]:
    return reached


@pytest.fixture(name="asked")
def _asked() -> Callable[..., Awaitable[list[QuestionRecord]]]:
    return asked
