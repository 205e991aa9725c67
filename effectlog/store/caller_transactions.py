"""Helps the stores write inside a transaction that the caller owns.

These helpers never begin, commit or roll back. They recognize connections by duck typing, without imports.
"""

from __future__ import annotations

import inspect
from collections.abc import Coroutine
from typing import Any

from effectlog.errors import ConfigurationError
from effectlog.store import commands as c
from effectlog.store.rules.late_outcomes import is_late_outcome


class EndedByItselfError(Exception):
    """An effect's function committed or rolled back effectlog's transaction. Never reaches user code."""

    def __str__(self) -> str:
        return "the function ended its transaction by itself"


async def driver_connection(transaction: Any) -> Any:
    """Unwrap a SQLAlchemy or Django connection, or a session, to its driver connection; pass others through.

    Raises ConfigurationError for a cursor, and for a Django connection that is not in a transaction.
    """
    if hasattr(transaction, "fetchone"):
        raise ConfigurationError(
            f"log.within(...) was given {_described(transaction)}, but a transaction belongs to a "
            "connection; pass the cursor's connection instead"
        )
    if hasattr(transaction, "get_raw_connection"):
        # SQLAlchemy doesn't begin the transaction on the server until the first statement.
        driver = (await transaction.get_raw_connection()).driver_connection
        if not (transaction.in_transaction() and in_postgres_transaction(driver)):
            await transaction.exec_driver_sql("SELECT 1")
        return driver
    if hasattr(transaction, "exec_driver_sql"):
        driver = transaction.connection.driver_connection
        if not (transaction.in_transaction() and in_postgres_transaction(driver)):
            transaction.exec_driver_sql("SELECT 1")
        return driver
    if hasattr(transaction, "in_atomic_block"):
        return _under_django(transaction)
    if hasattr(transaction, "driver_connection"):  # SQLAlchemy's ``engine.raw_connection()``.
        return transaction.driver_connection
    # Match only a session's ``connection()``. Driver cursors and transactions have a ``connection`` attribute
    # (callable in sqlite3), and the method of a session's transaction requires an argument.
    if inspect.ismethod(of_session := getattr(transaction, "connection", None)) and not hasattr(
        transaction, "session"
    ):
        inner = of_session()
        return await driver_connection(await inner if inspect.isawaitable(inner) else inner)
    return transaction


def in_postgres_transaction(driver: Any) -> bool:
    """Whether a connection of psycopg or asyncpg has a transaction. Takes no round trip and no lock."""
    try:
        if hasattr(driver, "pgconn"):
            return driver.pgconn.transaction_status in (1, 2, 3)  # Active, waiting or aborted.
        return bool(driver.is_in_transaction()) and not driver.is_closed()
    except Exception:  # It is another driver's, is back in its pool, or has been collected.
        return False


def _under_django(connection: Any) -> Any:
    try:
        with connection.cursor():  # Connects, and raises in a coroutine or on the wrong thread.
            pass
    except Exception as error:
        raise ConfigurationError(f"Django's connection can't be used here: {error}") from error
    if connection.get_autocommit():
        raise ConfigurationError(
            "Django's connection is in no transaction for effectlog to join: use log.within(connection) "
            "inside 'with transaction.atomic():', or log.enqueue outside a transaction, for example in "
            "on_commit"
        )
    if connection.in_atomic_block and connection.get_rollback():
        raise ConfigurationError(
            "Django is going to roll this transaction back, because an error was raised in an inner "
            "atomic() and caught outside it; exit the outer atomic() and try again"
        )
    return connection.connection


def no_connection(given: Any, drivers: str) -> ConfigurationError:
    return ConfigurationError(
        f"log.within(...) was given {_described(given)}, and takes a connection of {drivers}, SQLAlchemy or "
        "Django, or a session, with a transaction for effectlog to join"
    )


def _described(given: Any) -> str:
    kind, package = type(given).__qualname__, type(given).__module__.partition(".")[0]
    return f"an object of type {kind}" if package == "builtins" else f"a {kind!r} of {package}"


def refuse_awaited(transaction: Any) -> None:
    """Raise ConfigurationError for a connection that a blocking call can't use."""
    names = ("execute", "exec_driver_sql", "fetchval", "commit")
    if any(inspect.iscoroutinefunction(getattr(transaction, name, None)) for name in names):
        raise _has_to_be_awaited()


def _has_to_be_awaited() -> ConfigurationError:
    return ConfigurationError("this connection has to be awaited; use the asynchronous call for it")


def no_transaction() -> ConfigurationError:
    return ConfigurationError("the connection is in no transaction for effectlog to join; begin one first")


def transaction_control_error() -> ConfigurationError:
    return ConfigurationError(
        "a transactional effect can't commit, roll back or begin by itself: its writes are committed with "
        "its journal record when the function returns, and rolled back when it raises; remove that call, or "
        "the 'with' around the connection"
    )


def is_stale(outcome: c.Outcome) -> bool:
    """Whether the attempt has lost its run, in which case the caller's writes must not be committed.

    A late outcome counts too: it would normally settle the effect, but here the effect can be rolled back.
    """
    if not isinstance(outcome, c.EffectStored):
        return isinstance(outcome, c.Refused)
    return outcome.late or is_late_outcome(outcome.effect.resolved_by or "")


def without_waiting[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop. It must use a blocking driver and never suspend."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    coroutine.close()
    raise _has_to_be_awaited()  # A layer such as SQLAlchemy's ``run_sync`` hid an async driver.
