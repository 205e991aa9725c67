"""The PostgreSQL store, which uses asyncpg and requires the ``postgres`` extra."""

from effectlog.store.postgres.store import PostgresStore

__all__ = ["PostgresStore"]
