"""Finds out whether two connections reach the same database.

A physical copy, such as a staging server restored from a snapshot, has the same rows, names and identifiers
as the original. Only the server's start time distinguishes the copy. A restart or failover also changes the
start time, so a caller that finds a mismatch must compare fresh identities from both connections.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from effectlog.clock import utc
from effectlog.store.postgres.connection import Querying


@dataclass(frozen=True)
class Database:
    """The identity of a database, made of facts that need no special privileges."""

    name: str
    oid: int
    runs: int | None
    """The oid of the ``runs`` table, compared if the role may not read the system identifier."""
    cluster: int | None
    """The server's system identifier, which its standbys and physical copies share."""
    started: float
    """The server's start time, as a Unix timestamp with microsecond precision."""

    def is_same(self, other: Database) -> bool:
        if (self.name, self.oid, self.started) != (other.name, other.oid, other.started):
            return False
        if self.cluster is None or other.cluster is None:
            return self.runs == other.runs
        return self.cluster == other.cluster

    def __str__(self) -> str:
        cluster = "" if self.cluster is None else f" with system identifier {self.cluster}"
        started = utc(self.started).isoformat(" ", "seconds")
        return f"the database {self.name!r} (oid {self.oid}) of the server{cluster}, started at {started}"


async def which_database(connection: Querying, sql: Mapping[str, str]) -> Database:
    """Query the database's identity in the current transaction. Missing privileges cause no error."""
    ((name, oid, runs, may_read_cluster, started),) = await connection.fetch(sql["which_database"])
    cluster = (await connection.fetch(sql["which_cluster"]))[0][0] if may_read_cluster else None
    return Database(name, oid, runs, cluster, started)
