"""Lets hours pass for what is stored: no test waits until an export can be complete."""

from __future__ import annotations

import sqlite3
from contextlib import closing

_TIMES = {
    "effects": ("first_wall", "first_boot", "started_at", "finished_at"),
    "attempts": ("started_at", "ended_at"),
    "runs": ("created_at", "due_at", "finished_at"),
}


def let_pass(store: str, seconds: float) -> None:
    """Move every stored time back. Nobody may be working on the store."""
    if store.startswith("postgresql://"):
        import psycopg

        with psycopg.connect(store) as postgres:
            for table, columns in _TIMES.items():
                postgres.execute(_moved(f"effectlog.{table}", columns, seconds).encode())
        return
    with closing(sqlite3.connect(store)) as connection, connection:
        for table, columns in _TIMES.items():
            connection.execute(_moved(f"effectlog_{table}", columns, seconds))


def _moved(table: str, columns: tuple[str, ...], seconds: float) -> str:
    # What is never due stays so: 9999 has no earlier place in a list.
    changes = [f"{column} = {column} - {seconds}" for column in columns if column != "due_at"]
    return f"UPDATE {table} SET {', '.join(changes)}"
