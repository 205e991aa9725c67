"""A blocking PostgreSQL connection that sends many statements in one round trip, by libpq's pipeline mode.

psycopg connects and decodes rows. Its cursors and array encoders are bypassed, because they take several
times as much CPU time as the rest of a commit.
"""

from __future__ import annotations

import itertools
import re
import selectors
import struct
import time
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl

import psycopg
from psycopg import pq
from psycopg.adapt import AdaptersMap, Transformer
from psycopg.conninfo import conninfo_to_dict
from psycopg.types.array import register_all_arrays

from effectlog.store.postgres.commits import STANDBY_WAIT, WaitCancelledError
from effectlog.store.postgres.connection import APPLICATION, CONNECT_TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from psycopg.pq.abc import PGresult

    from effectlog.store.postgres_url import PostgresUrl

# ``select`` fails for high descriptor numbers, but Windows has nothing else.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
_BINARY = int(pq.Format.BINARY)
_ROWS, _FAILED, _LAST = pq.ExecStatus.TUPLES_OK, pq.ExecStatus.FATAL_ERROR, pq.ExecStatus.PIPELINE_SYNC
_LONGEST_WAIT = 86400.0
"""Seconds. ``poll`` refuses timeouts of several weeks."""
REPLAN_AFTER = 0.5
"""Seconds of work after which the server plans anew. A plan for a small table is slow once it has grown."""
_numbers = itertools.count()


def is_fast() -> bool:
    """Whether psycopg has its C implementation, and a libpq with pipeline mode."""
    return pq.__impl__ != "python" and psycopg.Pipeline.is_supported()


class RejectedError(Exception):
    """The server rejected a statement and skipped the rest of its round trip."""

    def __init__(self, message: str, sqlstate: str) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


class UnencodableError(ValueError):
    """A value doesn't fit its parameter's type, so nothing was sent."""


class Pipeline:
    """One connection, for one thread. After an OSError, the caller must close it."""

    def __init__(self, url: PostgresUrl) -> None:
        self._connection = psycopg.Connection.connect(autocommit=True, **libpq_options(url))
        self._pq = self._connection.pgconn
        self._pq.enter_pipeline_mode()
        self._pq.notice_handler = self._note
        self._socket = self._pq.socket
        self._selector = _Selector()
        self._selector.register(self._socket, selectors.EVENT_READ)
        self._decoder = Transformer(_adapters())
        self._prepared: dict[str, bytes] = {}
        self._queued: list[tuple[str, Sequence[Any], list[Any] | None]] = []
        self._wait_cancelled = False
        self._worked = 0.0
        """Seconds spent in round trips since the server last discarded its plans."""
        self.backend = self._pq.backend_pid
        self.deadline = time.monotonic() + CONNECT_TIMEOUT
        """The monotonic time after which waiting for the server raises TimeoutError."""

    def close(self) -> None:
        self._selector.close()
        self._connection.close()

    def is_alive(self) -> bool:
        """Whether the server has left the idle connection open. Takes no round trip."""
        try:
            self._pq.consume_input()  # The first read may bring only the server's reason for closing.
            self._pq.consume_input()
        except psycopg.Error:
            return False
        return True

    def send(self, query: str, args: Sequence[Any] = (), rows: list[Any] | None = None) -> None:
        """Queue a statement for the next round trip, which appends the statement's result to ``rows``."""
        self._queued.append((query, args, rows))

    async def fetch(self, query: str, *args: Any) -> list[Any]:
        """Send the queued statements and this one, and return its rows. Never suspends."""
        rows: list[Any] = []
        self._queued.append((query, args, rows))
        self.round_trip()
        return rows

    def roll_back(self) -> None:
        """Discard the queued statements, and roll back the open transaction if there is one."""
        self._queued.clear()
        if self._in_transaction():
            self.send("ROLLBACK")
            self.round_trip()

    def _in_transaction(self) -> bool:
        return self._pq.transaction_status != pq.TransactionStatus.IDLE

    def round_trip(self) -> None:
        """Send the queued statements and wait for all results. Outside a transaction, they commit together.

        Raises UnencodableError or RejectedError. After any other error, the server may or may not have
        executed the statements.
        """
        queued, self._queued = self._queued, []
        if self._worked > REPLAN_AFTER and not self._in_transaction():
            self._worked = 0.0
            queued.insert(0, ("DISCARD PLANS", (), None))
        encoded = [(query, _encoded(query, args), rows) for query, args, rows in queued]
        began = time.monotonic()
        try:
            self._receive(self._transmit(encoded))
        except psycopg.Error as error:
            raise ConnectionError(str(error)) from error
        self._worked += time.monotonic() - began
        if self._wait_cancelled:
            raise WaitCancelledError("the wait for the synchronous standby was cancelled")

    def _transmit(self, statements: list[tuple[str, list[Any], list[Any] | None]]) -> list[Any]:
        """Write the statements. For each result to come, return the query it prepares or its row list."""
        connection = self._pq
        expected: list[Any] = []
        for query, values, rows in statements:
            name = self._prepared.get(query)
            if name is None:
                name = self._prepared[query] = b"effectlog_%d_" % next(_numbers)
                connection.send_prepare(name, query.encode())
                expected.append(query)
            connection.send_query_prepared(name, values, [_BINARY] * len(values), _BINARY)
            expected.append(rows)
        connection.pipeline_sync()
        while connection.flush():
            # Keep reading, or the server would stop reading too once its output buffer is full.
            self._selector.modify(self._socket, selectors.EVENT_READ | selectors.EVENT_WRITE)
            self._wait()
            self._selector.modify(self._socket, selectors.EVENT_READ)
        return expected

    def _receive(self, expected: list[Any]) -> None:
        rejected = None
        targets = iter(expected)
        self._wait()
        # A commit can still fail after the last statement's result, so only the final marker ends the trip.
        while (result := self._next_result()).status != _LAST:
            target = next(targets, None)
            if result.status == _FAILED:
                rejected = _rejection(result)
            if rejected is not None and isinstance(target, str):
                del self._prepared[target]
            elif target is not None and result.status == _ROWS:
                self._decoder.set_pgresult(result)
                target += self._decoder.load_rows(0, result.ntuples, tuple)
        self._decoder.set_pgresult(None)
        if rejected is not None:
            raise rejected

    def _next_result(self) -> PGresult:
        for _ in range(2):  # libpq puts None between two statements' results.
            while self._pq.is_busy():  # ``get_result`` would block while holding the interpreter lock.
                self._wait()
            if (result := self._pq.get_result()) is not None:
                return result
        raise ConnectionError("the server's response ended early")

    def _wait(self) -> None:
        if not self._selector.select(min(self.deadline - time.monotonic(), _LONGEST_WAIT)):
            raise TimeoutError("the server has not responded in time")
        self._pq.consume_input()

    def _note(self, notice: PGresult) -> None:
        if notice.error_field(pq.DiagnosticField.SOURCE_FUNCTION) == STANDBY_WAIT.encode():
            self._wait_cancelled = True


def _rejection(result: PGresult) -> RejectedError:
    """Return the error of a failed statement. Raise ConnectionError if the whole session has failed."""
    message = result.error_message.decode(errors="replace")
    state = result.error_field(pq.DiagnosticField.SQLSTATE)
    if state is None or result.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED) != b"ERROR":
        raise ConnectionError(message)
    return RejectedError(message, state.decode())


@cache
def _adapters() -> AdaptersMap:
    """Return psycopg's default adapters, without those that the application has registered globally."""
    adapters = AdaptersMap(types=psycopg.postgres.types)
    psycopg.postgres.register_default_adapters(adapters)
    register_all_arrays(adapters)
    return adapters


def libpq_options(url: PostgresUrl) -> dict[str, Any]:
    """Return the connection parameters with which libpq reads the URL as asyncpg does."""
    address, _, query = url.dsn.partition("?")
    given = {"dbname" if key == "database" else key: value for key, value in parse_qsl(query)}
    known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
    options: dict[str, Any] = {"target_session_attrs": "read-write"} if url.several_hosts else {}
    options |= {key: value for key, value in given.items() if key in known}
    if "host" in given and not given["host"].startswith("/"):  # asyncpg accepts ports in this list.
        options |= conninfo_to_dict(f"postgresql://{given['host']}")
    options |= conninfo_to_dict("postgresql://" + re.sub(r"^\w+:(//)?", "", address))
    # asyncpg passes unknown options to the server as settings, and ignores PGOPTIONS.
    settings = [re.sub(r"[\s\\]", r"\\\g<0>", f"-c{key}={given[key]}") for key in given if key not in known]
    return options | {
        "options": " ".join([given.get("options", ""), *settings]),
        "application_name": APPLICATION,
        "client_encoding": "UTF8",
        "connect_timeout": int(CONNECT_TIMEOUT),
        "gssencmode": "disable",  # asyncpg doesn't try it, and the attempt can block or crash after a fork.
    }


# --- Parameters in PostgreSQL's binary format ---------------------------------------------------------------

_PARAMETER = re.compile(r"\$(\d+)::(?:pg_catalog\.)?(\w+)(\[\])?")
_length = struct.Struct("!i").pack
_array_header = struct.Struct("!5i").pack
_NULL = _length(-1)


def _bytes(value: bytes) -> bytes:
    return _length(len(value)) + value


def _text(value: str) -> bytes:
    data = value.encode()
    return _length(len(data)) + data


_TYPES: dict[str, tuple[int, Callable[[Any], bytes]]] = {
    "boolean": (16, partial(struct.Struct("!i?").pack, 1)),
    "bytea": (17, _bytes),
    "bigint": (20, partial(struct.Struct("!iq").pack, 8)),
    "text": (25, _text),
    "float8": (701, partial(struct.Struct("!id").pack, 8)),
}
"""Each type's oid, and the function that encodes a value with its length in front."""


@cache
def _parameters(query: str) -> list[tuple[int, Callable[[Any], bytes], bool]]:
    """Return each parameter's type and whether it is an array, from the casts in the statement."""
    found = {int(number): (*_TYPES[name], bool(array)) for number, name, array in _PARAMETER.findall(query)}
    return [found[number] for number in sorted(found)]


def _encoded(query: str, args: Sequence[Any]) -> list[bytes | None]:
    values: list[bytes | None] = []
    try:
        for (oid, encode, is_array), arg in zip(_parameters(query), args, strict=True):
            if arg is None or not is_array:
                values.append(None if arg is None else encode(arg)[4:])
                continue
            size = len(arg)
            if size and arg.count(first := arg[0]) == size:  # Most columns have one value in all rows.
                items = (_NULL if first is None else encode(first)) * size
            else:
                items = b"".join([_NULL if item is None else encode(item) for item in arg])
            # One dimension, which may contain NULL and starts at 1.
            values.append(_array_header(1, 1, oid, size, 1) + items)
    except (struct.error, TypeError, ValueError, AttributeError) as error:
        raise UnencodableError(str(error)) from error
    return values
