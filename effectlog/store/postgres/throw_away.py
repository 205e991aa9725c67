"""Provides test helpers for disposable PostgreSQL schemas."""

from __future__ import annotations

from effectlog.store.postgres.connection.pool import apart
from effectlog.store.postgres.schema import statements_for
from effectlog.store.postgres_url import parse_url


async def drop_schema(dsn: str, schema: str) -> None:
    """Remove a store's schema with everything in it."""
    async with apart(parse_url(dsn)) as connection:
        await connection.execute(statements_for(schema)["drop_schema"])


async def let_time_pass(dsn: str, schema: str, seconds: float) -> None:
    """Backdate all stored waits by ``seconds``, because tests can't advance the server's clock."""
    sql = statements_for(schema)
    async with apart(parse_url(dsn)) as connection:
        await connection.execute("BEGIN")
        await connection.fetch(sql["age_runs"], seconds)
        await connection.fetch(sql["age_marks"], seconds)
        await connection.fetch(sql["notify"], schema, "")
        await connection.execute("COMMIT")
