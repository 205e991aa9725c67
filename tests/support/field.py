from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from effectlog import EffectLog
from support.new_store import new_store
from support.worker_processes import Field


@pytest.fixture
def field(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Field]:
    """A store for several processes, and what they requested."""
    new_store(tmp_path)
    field = Field(tmp_path)
    monkeypatch.setenv("REQUESTS", str(field.file))
    yield field
    field.end()


@pytest.fixture
async def log(field: Field) -> AsyncIterator[EffectLog]:
    """The same store, opened here."""
    async with EffectLog(field.db) as log:
        yield log
