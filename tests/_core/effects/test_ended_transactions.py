"""Danger: SQLite ends an effect's transaction, its later writes commit alone, and a retry repeats them."""

import contextlib
import sqlite3

import pytest

from effectlog import EffectLog, Retry, RunHeld, current_transaction, durable_task, effect


@effect(key="book", transactional=True)
def book() -> None:
    connection = current_transaction()
    with contextlib.suppress(sqlite3.IntegrityError):
        connection.execute("INSERT OR ROLLBACK INTO bookings VALUES (NULL)")
    connection.execute("INSERT INTO bookings VALUES ('a')")


@durable_task(name="books after a rollback", retry=Retry(delay=0.0))
def books() -> None:
    book()


async def test_an_effect_whose_transaction_sqlite_rolled_back_is_held_in_doubt(
    log: EffectLog, tmp_path
) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "runs.db")) as connection:
        connection.execute("CREATE TABLE bookings (id TEXT NOT NULL)")
        with pytest.raises(RunHeld):
            await log.run(books)
        assert connection.execute("SELECT id FROM bookings").fetchall() == [("a",)]
    assert [doubt.effect.key for doubt in await log.list_doubts()] == ["book"]
