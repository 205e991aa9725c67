"""Checks the database role's access to effectlog's tables each time the store opens.

Without the check, a missing privilege might surface only after an effect has happened. Row-level security
would raise no error at all: it would hide journal rows, and effects would run twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.errors import StoreRefused

if TYPE_CHECKING:
    from collections.abc import Mapping

    from effectlog.store.postgres.connection.pool import Connection

READING = ("SELECT",)
WRITING = ("SELECT", "INSERT", "UPDATE", "DELETE")


async def check_rights(
    connection: Connection, sql: Mapping[str, str], schema: str, name: str, *, writes: bool
) -> None:
    """Raise StoreRefused if the role lacks a required privilege, with the GRANT statement to run."""
    wanted = WRITING if writes else READING
    await connection.execute(sql["begin_plain"])
    try:
        missing = await connection.fetch(sql["missing_rights"], wanted)
        role = await connection.fetchval(sql["current_role"])
    finally:
        await connection.execute("ROLLBACK")
    if missing:
        rights = ", ".join(f"{right} on {schema}.{table}" for table, right in missing)
        raise StoreRefused(
            f"{name}: the role {role} lacks {rights}; GRANT {', '.join(wanted)} ON ALL TABLES IN SCHEMA "
            f"{schema} TO {role}"
        )


async def check_row_security(connection: Connection, sql: Mapping[str, str], schema: str, name: str) -> None:
    """Raise StoreRefused, naming the policies, if row-level security could hide rows from the role."""
    filtered = await connection.fetch(sql["filtered_tables"])
    if filtered:
        role = await connection.fetchval(sql["current_role"])
        tables = ", ".join(f"{schema}.{table} ({policies or 'no policy'})" for table, policies in filtered)
        raise StoreRefused(
            f"{name}: row security can hide or refuse rows for the role {role}: {tables}; a hidden record "
            "makes an effect happen twice. Use ALTER TABLE … DISABLE ROW LEVEL SECURITY, or CREATE POLICY "
            f"… FOR ALL TO {role} USING (true) with no restrictive policy, or ALTER ROLE {role} BYPASSRLS"
        )
