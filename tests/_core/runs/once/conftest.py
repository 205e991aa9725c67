"""Each test has a log on each store, whose waiting calls park their run after 50 ms instead of a second."""

from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from support.on_each_store import store

from effectlog import EffectLog

__all__ = ["log", "store"]


@pytest.fixture
async def log(store: str) -> AsyncIterator[EffectLog]:
    impatient = EffectLog(store)
    impatient._runtime = replace(impatient._runtime, patience=0.05)
    async with impatient:
        yield impatient
