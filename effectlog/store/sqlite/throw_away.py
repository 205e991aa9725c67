"""Provides test helpers for disposable SQLite stores."""

from __future__ import annotations

import contextlib
import sqlite3

from effectlog.store.statements import statements


def let_time_pass(path: str, seconds: float) -> None:
    """Backdate all stored waits by ``seconds``, so that every process sees that time as elapsed."""
    sql = statements("sqlite")
    with contextlib.closing(sqlite3.connect(path, timeout=30.0)) as connection, connection:
        connection.execute(sql["age_runs"], {"seconds": seconds})
        connection.execute(sql["age_marks"], {"seconds": seconds})
