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
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any

import psycopg
from psycopg import pq
from psycopg.adapt import AdaptersMap, Transformer
from psycopg.pq.abc import PGconn, PGresult
from psycopg.types.array import register_all_arrays

from effectlog.store.postgres.address import CONNECT_TIMEOUT, resolved
from effectlog.store.postgres.connection import APPLICATION
from effectlog.store.postgres.standby import STANDBY_WAIT, WaitCancelledError
from effectlog.store.postgres_url import PostgresUrl

# ``select`` fails for high descriptor numbers, but Windows has nothing else.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
_BINARY = int(pq.Format.BINARY)
_ROWS, _FAILED, _LAST = pq.ExecStatus.TUPLES_OK, pq.ExecStatus.FATAL_ERROR, pq.ExecStatus.PIPELINE_SYNC
_LONGEST_WAIT = 86400.0
"""Seconds. ``poll`` refuses timeouts of several weeks."""
_numbers = itertools.count()


def is_fast() -> bool:
    """Whether psycopg has its C implementation, and a libpq with pipeline mode."""
    return pq.__impl__ != "python" and psycopg.Pipeline.is_supported()


def is_alive(connection: PGconn) -> bool:
    """Whether the server has left the idle connection open. Takes no round trip."""
    try:
        connection.consume_input()  # The first read may bring only the server's reason for closing.
        connection.consume_input()
    except psycopg.Error:
        return False
    return True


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
        self._pq.notice_handler = self._note
        self._socket = self._pq.socket
        self._selector = _Selector()
        self._selector.register(self._socket, selectors.EVENT_READ)
        self._decoder = Transformer(_adapters())
        self._statement = cache(_Statement)
        self._queued: list[tuple[str, Sequence[Any], list[Any] | None]] = []
        self._wait_cancelled = False
        self.backend = self._pq.backend_pid
        self.deadline = time.monotonic() + CONNECT_TIMEOUT
        """The monotonic time after which waiting for the server raises TimeoutError."""

    def close(self) -> None:
        self._selector.close()
        self._connection.close()

    def is_alive(self) -> bool:
        return is_alive(self._pq)

    def send(self, query: str, args: Sequence[Any] = (), rows: list[Any] | None = None) -> None:
        """Queue a statement for the next round trip, which appends the statement's result to ``rows``.

        The caller must not change ``args`` afterwards.
        """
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
        if self._pq.transaction_status != pq.TransactionStatus.IDLE:
            self.send("ROLLBACK")
            self.round_trip()

    def round_trip(self) -> None:
        """Send the queued statements and wait for all results. Outside a transaction, they commit together.

        Raises UnencodableError or RejectedError. After any other error, the server may or may not have
        executed the statements.
        """
        queued, self._queued = self._queued, []
        encoded = [(one := self._statement(query), one.encoded(args), rows) for query, args, rows in queued]
        try:
            self._receive(self._transmit(encoded))
        except psycopg.Error as error:
            raise ConnectionError(str(error)) from error
        if self._wait_cancelled:
            raise WaitCancelledError("the wait for the synchronous standby was cancelled")

    def _transmit(self, statements: list[tuple[_Statement, Values, list[Any] | None]]) -> list[Any]:
        """Write the statements. For each result to come, return the statement it prepares or its rows."""
        connection = self._pq
        # Without a pipeline, one call queues and sends. Between two calls, a busy thread may take the
        # interpreter lock for milliseconds, while the server has nothing to do.
        if pipelined := len(statements) > 1 or not statements[0][0].prepared:
            connection.enter_pipeline_mode()
        expected: list[Any] = []
        for statement, values, rows in statements:
            if not statement.prepared:
                statement.prepared = True
                connection.send_prepare(statement.name, statement.query)
                expected.append(statement)
            connection.send_query_prepared(statement.name, values, statement.formats, _BINARY)
            expected.append(rows)
        if pipelined:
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
        for result in self._results():
            target = next(targets, None)
            if result.status == _FAILED:
                rejected = _rejection(result)
            if rejected is not None and isinstance(target, _Statement):
                target.prepared = False
            elif target is not None and result.status == _ROWS:
                self._decoder.set_pgresult(result)
                target += self._decoder.load_rows(0, result.ntuples, tuple)
        self._decoder.set_pgresult(None)
        if rejected is not None:
            raise rejected

    def _results(self) -> Iterator[PGresult]:
        """Yield results until the server is ready. A failed commit may add one after the last statement's."""
        connection = self._pq
        while connection.status == pq.ConnStatus.OK:
            while connection.is_busy():  # ``get_result`` would block while holding the interpreter lock.
                self._wait()
            result = connection.get_result()
            if result is None:  # Follows the results of each statement.
                if not connection.pipeline_status:
                    return
            elif result.status == _LAST:
                connection.exit_pipeline_mode()
                return
            else:
                yield result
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
    source = result.error_field(pq.DiagnosticField.SOURCE_FILE)  # A proxy has none, and proves no rollback.
    if not state or not source or result.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED) != b"ERROR":
        raise ConnectionError(message)
    return RejectedError(message, state.decode())


@cache
def _adapters() -> AdaptersMap:
    """Return psycopg's default adapters, without those that the application has registered globally."""
    adapters = AdaptersMap(types=psycopg.postgres.types)
    psycopg.postgres.register_default_adapters(adapters)
    register_all_arrays(adapters)
    return adapters


def libpq_options(url: PostgresUrl, application: str = APPLICATION) -> dict[str, Any]:
    return resolved(url).for_libpq(application)


# --- Parameters in PostgreSQL's binary format ---------------------------------------------------------------

_PARAMETER = re.compile(r"\$(\d+)::(?:pg_catalog\.)?(\w+)(\[\])?")
_length = struct.Struct("!i").pack
_array_header = struct.Struct("!5i").pack
_NULL = _length(-1)
_KEPT_BYTES = 16_000
Values = list[bytes | None]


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


def _scalar(_: int, encode: Callable[[Any], bytes], value: Any) -> bytes | None:
    return None if value is None else encode(value)[4:]


def _array(oid: int, encode: Callable[[Any], bytes], values: Sequence[Any] | None) -> bytes | None:
    if values is None:
        return None
    size = len(values)
    if size and values.count(first := values[0]) == size:  # Most columns have one value in all rows.
        items = (_NULL if first is None else encode(first)) * size
    else:
        items = b"".join([_NULL if value is None else encode(value) for value in values])
    return _array_header(1, 1, oid, size, 1) + items  # One dimension, which may hold NULL and starts at 1.


class _Statement:
    """A statement of one connection. Its casts give the types of its parameters."""

    def __init__(self, query: str) -> None:
        self.query = query.encode()
        self.name = b"effectlog_%d_" % next(_numbers)
        self.prepared = False
        casts = sorted({(int(number), name, array) for number, name, array in _PARAMETER.findall(query)})
        self._encoders = [partial(_array if array else _scalar, *_TYPES[name]) for _, name, array in casts]
        self.formats = [_BINARY] * len(casts)
        self._last: tuple[Sequence[Any], Values] = [None] * len(casts), [None] * len(casts)

    def encoded(self, args: Sequence[Any]) -> Values:
        """Encode the arguments that differ from the last call's. Between two effects of a run, few do."""
        try:
            values = [
                value if arg == last else encode(arg)
                for encode, arg, last, value in zip(self._encoders, args, *self._last, strict=True)
            ]
        except (struct.error, TypeError, ValueError, AttributeError) as error:
            raise UnencodableError(str(error)) from error
        if sum(map(len, filter(None, values))) < _KEPT_BYTES:
            self._last = args, values
        return values
