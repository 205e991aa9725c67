"""The application of these tests: orders in a table beside the store's own, and tasks that write them."""

from __future__ import annotations

import sqlite3
from typing import Any

import asyncpg

from effectlog import Retry, current_transaction, durable_task, effect, operation_id

made: list[str] = []


def is_postgres(url: str) -> bool:
    return url.startswith("postgresql://")


def blocking(url: str) -> str:
    """The URL with a setting that means nothing to the server, and asks these tests for ``def`` effects."""
    return f"{url}?tests.effects=blocking"


def is_awaited(url: str) -> bool:
    return is_postgres(url) and not url.endswith(blocking(""))


async def orders(url: str) -> list[str]:
    """What is in the application's own table."""
    if is_postgres(url):
        connection = await asyncpg.connect(url)
        rows = await connection.fetch("SELECT id FROM orders ORDER BY id")
        await connection.close()
    else:
        file = sqlite3.connect(url)
        rows = file.execute("SELECT id FROM orders ORDER BY id").fetchall()
        file.close()
    return [row[0] for row in rows]


def hook(_: Any) -> Any:
    """What a test lets happen after the write, inside the function."""


hooks: dict[str, Any] = {"sync": hook, "async": hook}


def insert(connection: Any, name: str) -> None:
    mark = "?" if isinstance(connection, sqlite3.Connection) else "%s"
    connection.execute(f"INSERT INTO orders VALUES ({mark}, 1)", (name,))


@effect(key="order:{name}", transactional=True)
def write(name: str) -> str:
    connection = current_transaction()
    insert(connection, name)
    hooks["sync"](connection)
    return name.upper()


@effect(key="order:{name}", transactional=True)
async def awrite(name: str) -> str:
    connection: asyncpg.Connection = current_transaction()
    await connection.execute("INSERT INTO orders VALUES ($1, 1)", name)
    if (waited := hooks["async"](connection)) is not None:
        await waited
    return name.upper()


@durable_task(retry=Retry(delay=0.0))
def order(name: str) -> str:
    return write(name)


@durable_task(retry=Retry(delay=0.0))
async def aorder(name: str) -> str:
    return await awrite(name)


@effect(key="book", transactional=True)
def book() -> None:
    insert(current_transaction(), operation_id())


@durable_task(retry=Retry(delay=0.0))
def books() -> None:
    book()


@durable_task
def ship(name: str) -> str:
    made.append(name)
    return name


@durable_task(on="ordered")
def tell(name: str) -> str:
    made.append(name)
    return name


def task_for(url: str) -> Any:
    return aorder if is_awaited(url) else order


def set_hook(url: str, function: Any) -> None:
    hooks["async" if is_awaited(url) else "sync"] = function
