"""Finds out whether opening a store would migrate it, without opening it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from effectlog.errors import StoreRefused
from effectlog.store.from_url import sqlite_path
from effectlog.store.postgres_url import parse_url
from effectlog.store.sql.statements import missing_migrations, statements


async def lacks_migrations(address: str, name: str) -> bool:
    """Whether the store at this path or URL lacks a migration. Raises StoreRefused if it can't be read."""
    if (path := sqlite_path(address)) is not None:
        import sqlite3  # noqa: PLC0415 - only for this kind of store

        from effectlog.store.sqlite import database_file, file_guard  # noqa: PLC0415 - as above

        # Even a read-only connection would delete the WAL of an emptied file.
        database_file.guarded(path := file_guard.real_path(path)).release()
        if database_file.read_only_place(path):
            return False  # Opening can't migrate it, and refuses an earlier schema.
        try:
            with closing(sqlite3.connect(f"{Path(path).as_uri()}?mode=ro", uri=True)) as file:
                rows = file.execute(statements("sqlite")["applied_migrations"]).fetchall()
        except sqlite3.Error as error:
            raise StoreRefused(f"{name} can't be read as a store: {error}") from error
    else:
        from effectlog.store.postgres import driver_errors, earlier_stores, schema  # noqa: PLC0415 - an extra

        url, sql = parse_url(address), schema.statements_for("effectlog")
        try:
            async with earlier_stores.first_connection(url, sql) as server:
                exists = await server.fetchval(sql["tables_exist"])
                rows = await server.fetch(sql["applied_migrations"]) if exists else []
        except Exception as error:
            raise driver_errors.refused(error, url) from error
    dialect = "postgres" if path is None else "sqlite"
    return bool(missing_migrations(dialect, {number: file for file, number in rows}, name))
