"""Each driver's way to open a transaction on a database, for callers that await and callers that block."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any
from urllib.parse import urlsplit, urlunsplit

import aiosqlite
import asyncpg
import psycopg
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool


class RolledBackError(Exception):
    """What a caller raises to leave its transaction."""


INSERT = "INSERT INTO orders VALUES ('a', 1)"


def alchemy_url(url: str, *, awaited: bool) -> str:
    if url.startswith("postgresql://"):
        return urlunsplit(urlsplit(url)._replace(scheme=f"postgresql+{'asyncpg' if awaited else 'psycopg'}"))
    return f"sqlite{'+aiosqlite' if awaited else ''}:///{url}"


@contextlib.asynccontextmanager
async def transaction(store: str, *, commit: bool) -> AsyncIterator[Any]:
    """The caller's own transaction on the store's database."""
    if store.startswith("postgres"):
        connection = await asyncpg.connect(store)
        begun = connection.transaction()
        await begun.start()
        yield connection
        await (begun.commit() if commit else begun.rollback())
        await connection.close()
    else:
        with contextlib.closing(sqlite3.connect(store)) as file:
            file.execute("BEGIN IMMEDIATE")
            yield file
            file.execute("COMMIT" if commit else "ROLLBACK")


@contextlib.asynccontextmanager
async def from_asyncpg(url: str) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(url)
    try:
        async with connection.transaction():
            await connection.execute(INSERT)
            yield connection
    finally:
        await connection.close()


@contextlib.asynccontextmanager
async def from_async_psycopg(url: str) -> AsyncIterator[Any]:
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await connection.execute(INSERT)
        yield connection


@contextlib.asynccontextmanager
async def from_aiosqlite(url: str) -> AsyncIterator[Any]:
    connection = await aiosqlite.connect(url)
    try:
        await connection.execute(INSERT)
        yield connection
        await connection.commit()
    finally:
        await connection.close()


@contextlib.asynccontextmanager
async def from_async_alchemy(url: str) -> AsyncIterator[Any]:
    engine = create_async_engine(alchemy_url(url, awaited=True), poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.execute(sqlalchemy.text(INSERT))
        yield connection


@contextlib.asynccontextmanager
async def from_async_session(url: str) -> AsyncIterator[Any]:
    engine = create_async_engine(alchemy_url(url, awaited=True), poolclass=NullPool)
    async with AsyncSession(engine) as session, session.begin():
        await session.execute(sqlalchemy.text(INSERT))
        yield session


@contextlib.contextmanager
def from_psycopg(url: str) -> Iterator[Any]:
    with psycopg.connect(url) as connection:
        connection.execute(INSERT)
        yield connection


@contextlib.contextmanager
def from_sqlite3(url: str) -> Iterator[Any]:
    connection = sqlite3.connect(url)
    connection.row_factory = lambda _, row: {"row": row}
    connection.text_factory = bytes
    try:
        with connection:
            connection.execute(INSERT)
            yield connection
        assert connection.text_factory is bytes
    finally:
        connection.close()


@contextlib.contextmanager
def from_sqlite3_alone(url: str) -> Iterator[Any]:
    """The first write is ours, with which the driver begins by itself."""
    connection = sqlite3.connect(url)
    try:
        with connection:
            yield connection
            connection.execute(INSERT)
    finally:
        connection.close()


@contextlib.contextmanager
def from_sqlite3_by_hand(url: str) -> Iterator[Any]:
    connection = sqlite3.connect(url, isolation_level=None)
    try:
        connection.execute("BEGIN")
        connection.execute(INSERT)
        yield connection
        connection.execute("COMMIT")
    finally:
        connection.close()


@contextlib.contextmanager
def from_alchemy(url: str) -> Iterator[Any]:
    engine = sqlalchemy.create_engine(alchemy_url(url, awaited=False), poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text(INSERT))
        yield connection


@contextlib.contextmanager
def from_session(url: str) -> Iterator[Any]:
    engine = sqlalchemy.create_engine(alchemy_url(url, awaited=False), poolclass=NullPool)
    with Session(engine) as session, session.begin():
        session.execute(sqlalchemy.text(INSERT))
        yield session


@contextlib.contextmanager
def from_raw_alchemy(url: str) -> Iterator[Any]:
    raw = sqlalchemy.create_engine(alchemy_url(url, awaited=False), poolclass=NullPool).raw_connection()
    try:
        raw.cursor().execute(INSERT)
        yield raw
        raw.commit()
    finally:
        raw.close()


@contextlib.contextmanager
def django_connection(url: str) -> Iterator[Any]:
    """Django's connection to this database, as ``django.db.connections`` has it for the calling thread."""
    import django
    from django.conf import settings
    from django.db import connections

    if not settings.configured:
        settings.configure()
        django.setup()
    parts = urlsplit(url)
    server = {"HOST": parts.hostname, "PORT": parts.port, "USER": parts.username, "NAME": parts.path[1:]}
    database = (
        {"ENGINE": "django.db.backends.postgresql", **server}
        if parts.scheme
        else {"ENGINE": "django.db.backends.sqlite3", "NAME": url}
    )
    alias = f"django-{threading.get_ident()}"
    connections.settings |= connections.configure_settings({"default": {}, alias: database})
    try:
        yield connections[alias]
    finally:
        if connections[alias].connection is not None:  # Else a coroutine may not even close it.
            connections[alias].close()
        del connections[alias]


@contextlib.contextmanager
def from_django(url: str) -> Iterator[Any]:
    from django.db import transaction

    with django_connection(url) as connection, transaction.atomic(using=connection.alias):
        with connection.cursor() as cursor:
            cursor.execute(INSERT)
        yield connection


@contextlib.contextmanager
def from_django_alone(url: str) -> Iterator[Any]:
    """Nothing has connected before, and the first statement is ours."""
    from django.db import transaction

    with django_connection(url) as connection, transaction.atomic(using=connection.alias):
        yield connection
        with connection.cursor() as cursor:
            cursor.execute(INSERT)


ALCHEMY = {
    "awaited": [from_async_alchemy, from_async_session],
    "blocking": [from_alchemy, from_session, from_raw_alchemy],
}
DJANGO = [from_django, from_django_alone]
AWAITED = {
    "sqlite": [from_aiosqlite, *ALCHEMY["awaited"]],
    "postgres": [from_asyncpg, from_async_psycopg, *ALCHEMY["awaited"]],
}
BLOCKING = {
    "sqlite": [from_sqlite3, from_sqlite3_alone, from_sqlite3_by_hand, *ALCHEMY["blocking"], *DJANGO],
    "postgres": [from_psycopg, *ALCHEMY["blocking"], *DJANGO],
}
