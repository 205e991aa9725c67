"""Fixtures for the tests of the PostgreSQL store: each test has a schema of its own on one real server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

import pytest
from support.ways import WAYS

if TYPE_CHECKING:
    from effectlog.store.postgres.store import PostgresStore


@pytest.fixture(params=WAYS)
def way(request: pytest.FixtureRequest) -> type[PostgresStore]:
    """The store's class: one commits on the event loop, the other on the commit thread."""
    return WAYS[request.param]


@pytest.fixture
async def open_store(
    way: type[PostgresStore], postgres_url: str, postgres_schema: str
) -> AsyncIterator[Callable[..., Awaitable[PostgresStore]]]:
    """Opens any number of stores on the test's schema, as as many processes would have; closes them."""
    opened = []

    async def open_one(**options: object) -> PostgresStore:
        store = way(postgres_url, schema=postgres_schema, **options)  # type: ignore[arg-type]
        opened.append(store)
        await store.open()
        return store

    yield open_one
    for store in opened:
        await store.close()


@pytest.fixture
async def store(open_store: Callable[..., Awaitable[PostgresStore]]) -> PostgresStore:
    return await open_store()
