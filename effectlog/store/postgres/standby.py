"""Detects whether commits wait for a synchronous standby, and whether such a wait was cancelled.

If ``pg_cancel_backend`` interrupts the wait for the standby, the server reports success with a warning. The
transaction is then visible, but a failover could lose it, so the store treats its outcome as unknown.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import asyncpg  # type: ignore[import-untyped]

from effectlog.store.postgres.connection import Connection, Querying

STANDBY_WAIT = "SyncRepWaitForLSN"
"""The server function that emits the warning. The warning has no specific code, and its text is localized."""


class WaitCancelledError(ConnectionError):
    """The transaction committed on the primary, but may not have reached the standby."""


@contextlib.contextmanager
def noticed(connection: Connection) -> Iterator[list[WaitCancelledError]]:
    """Collect an error for each commit of the block whose wait for the standby was cancelled."""
    cancelled: list[WaitCancelledError] = []

    def hear(_: object, message: Any) -> None:
        if message.server_source_function == STANDBY_WAIT:
            cancelled.append(WaitCancelledError(str(message)))

    connection.add_log_listener(hear)
    try:
        yield cancelled
    finally:
        with contextlib.suppress(asyncpg.InterfaceError):  # The connection broke and is back in its pool.
            connection.remove_log_listener(hear)


async def has_standby(connection: Querying, sql: Mapping[str, str]) -> bool:
    """Whether the server is currently configured to make commits wait for a standby."""
    ((length,),) = await connection.fetch(sql["standby_names_length"])
    return bool(length)
