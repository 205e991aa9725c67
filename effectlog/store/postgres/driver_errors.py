"""Classifies the errors of asyncpg and psycopg, and converts them to a ``StoreError`` with advice.

All SQLSTATE codes are defined here.
"""

from __future__ import annotations

import sys

import asyncpg  # type: ignore[import-untyped]

from effectlog.errors import StoreError, StoreRefused, StoreTrouble
from effectlog.store.descriptors import descriptor_shortage
from effectlog.store.postgres_url import PostgresUrl

# Serialization failure, deadlock, and cancellation by statement_timeout or pg_cancel_backend.
# https://www.postgresql.org/docs/current/errcodes-appendix.html
_CONFLICTS = frozenset({"40001", "40P01", "57014"})
LOCK_TIMEOUT = "55P03"
DIVISION_BY_ZERO = "22012"
NO_PRIVILEGE = "42501"
TRANSACTION_ABORTED = "25P02"
_UNDEFINED = frozenset({"42P01", "3F000", "42703"})
_READ_ONLY = "25006"
# A shutdown, a crash, a time-out in an idle transaction, and a primary that became a standby.
_LOST = frozenset({"57P01", "57P02", "57P03", "57P05", "25P03", _READ_ONLY})
_BAD_CHARACTER = "22021"
_DISK_FULL = "53100"
_NO_SLOT = "53300"
_NO_SLOT_WORDS = ("max client", "too many clients", "too many connections", "remaining connection slots")
_INTERNAL_ERROR = "XX000"
_WRONG_LOGIN_WORDS = ("tenant or user not found", "tenant/user", "password authentication failed")


class LostRaceError(Exception):
    """Another transaction inserted the same run key first. A retry will see that key."""


def sqlstate(error: BaseException) -> str:
    return getattr(error, "sqlstate", None) or ""


def is_conflict(error: BaseException) -> bool:
    """Whether the transaction was rolled back by a conflict, so that a retry may succeed."""
    return isinstance(error, LostRaceError) or sqlstate(error) in _CONFLICTS


def is_unstorable(error: BaseException) -> bool:
    """Whether a value violated a table constraint or didn't fit its column's type."""
    return sqlstate(error)[:2] in ("22", "23") or isinstance(error, ValueError)


def is_crowded(error: BaseException) -> bool:
    """Whether the server has too many connections. libpq and Supabase's pooler say so only in the text."""
    state = sqlstate(error)
    if state == _INTERNAL_ERROR or (not state and _is_psycopgs_loss(error)):
        return any(words in str(error).lower() for words in _NO_SLOT_WORDS)
    return state == _NO_SLOT


def is_not_ready(error: BaseException) -> bool:
    """Whether the server is starting or stopping, or a proxy such as Neon's or Supabase's can't reach it."""
    if sqlstate(error) != _INTERNAL_ERROR or any(words in str(error).lower() for words in _WRONG_LOGIN_WORDS):
        return isinstance(error, asyncpg.CannotConnectNowError)
    # The server names its source file in every error, and a proxy doesn't.
    of_psycopg = getattr(getattr(error, "diag", None), "source_file", "unknown")
    return not getattr(error, "server_source_filename", of_psycopg)


def _is_psycopgs_loss(error: BaseException) -> bool:
    psycopg = sys.modules.get("psycopg")  # It is heavy, and raises nothing before it has been imported.
    return isinstance(error, getattr(psycopg, "OperationalError", ()))


def is_lost(error: BaseException) -> bool:
    """Whether the connection broke or couldn't be opened, so that a new connection may succeed."""
    if is_crowded(error) or is_not_ready(error):
        return True
    state = sqlstate(error)
    if state:
        return state in _LOST or state.startswith("08")
    if isinstance(error, ValueError):  # A value that the driver can't send, or a bad URL.
        return False
    broken = (OSError, TimeoutError, asyncpg.InterfaceError, asyncpg.InternalClientError)
    return isinstance(error, broken) or _is_psycopgs_loss(error)


def translated(error: BaseException, url: PostgresUrl) -> StoreError:  # noqa: C901, PLR0911
    """Convert a driver error to a StoreError, which is ``transient`` if a retry may succeed."""
    if isinstance(error, StoreError):
        return error
    name, state = url.name, sqlstate(error)
    text = url.hide(str(error)) or type(error).__name__
    if isinstance(error, LostRaceError) or is_conflict(error):
        return StoreError(
            f"{name}: the transaction was aborted on every try ({text}); try again", transient=True
        )
    if state == LOCK_TIMEOUT:
        return StoreError(
            f"{name}: a row, a concurrency limit or a table is locked by another session; find it with "
            "'effectlog doctor' or pg_stat_activity (usually in state 'idle in transaction') and end it",
            transient=True,
        )
    if is_crowded(error):
        return StoreError(
            f"{name}: the server has no connection left ({text}); raise its limit (max_connections, a "
            "pooler's pool size) or lower pool_size",
            transient=True,
        )
    if state == _READ_ONLY:
        return StoreError(f"{name}: the server takes no writes ({text})", transient=True)
    if is_lost(error):
        cause = descriptor_shortage() or "the server can't be reached"
        return StoreError(f"{name}: {cause} ({text})", transient=True)
    if state == NO_PRIVILEGE:
        return StoreError(
            f"{name}: {text}; grant the worker's role its rights on the schema", transient=False
        )
    if state in _UNDEFINED:
        return StoreError(f"{name}: {text}; run 'effectlog migrate --store URL' first", transient=False)
    if state == _BAD_CHARACTER or isinstance(error.__cause__, UnicodeEncodeError):
        return StoreError(
            f"{name}: a key or name contains a NUL or a lone surrogate, which PostgreSQL can't store as "
            "text; nothing was stored",
            transient=False,
        )
    if state == _DISK_FULL:
        return StoreError(
            f"{name}: the server's disk is full; free space on it",
            transient=True,
            reason=StoreTrouble.TAKES_NO_WRITES,
        )
    return StoreError(f"{name}: {text}", transient=False)


def refused(error: BaseException, url: PostgresUrl) -> StoreRefused:
    """Convert an error at open to StoreRefused, which is ``transient`` if a retry may succeed."""
    if isinstance(error, StoreRefused):
        return error
    state = sqlstate(error)
    if state.startswith("28") or state == "3D000":
        return StoreRefused(f"{url.name}: {url.hide(str(error))}; check user, password and database")
    if isinstance(error, asyncpg.TargetServerAttributeNotMatched):
        return StoreRefused(
            f"{url.name}: no host accepts writes; name the primary's address in the URL", transient=True
        )
    cause = translated(error, url)
    return StoreRefused(str(cause), transient=cause.transient, reason=cause.reason)
