"""The store's own limit: a bare loop that commits records with the same durability, and does nothing else.

It has one blocking connection and one narrow table. It keeps no runs, checks no fences and needs no event
loop, so no library can reach it.
"""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
from collections.abc import Callable, Iterator, Sequence

from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import EFFECTS, Stopwatch, p50_sync

GROUP = 100
"""Records in one commit, side by side."""
STATES = ("started", "completed")
BESIDE_EFFECTS = 3
"""Commits of a run beside those of its effects: enqueue, claim, end."""

_TABLE = "CREATE TABLE floor (run text, key text, state text, operation text, PRIMARY KEY (run, key))"
_OPERATION = "'0d3c7db4-c864-506f-91ea-e49bc9ce83f2'"
_WRITE = "INSERT INTO floor {} ON CONFLICT (run, key) DO UPDATE SET state = excluded.state"

Record = tuple[str, str, str]
"""Run, effect key and state."""
Commit = Callable[[Sequence[Record]], None]


def side_by_side(store: str, runs: int, effects: int = EFFECTS) -> Rate:
    """Two records an effect, *started* and *completed*, in groups of a hundred records."""
    groups = [
        [(f"run-{run}", f"effect:{number}", state) for run in range(first, min(first + GROUP, runs))]
        for first in range(0, runs, GROUP)
        for number in range(effects)
        for state in STATES
    ]
    return _committed(store, groups, runs * effects)


def in_sequence(store: str, effects: int) -> Rate:
    """One record a commit, and two commits an effect."""
    return _committed(
        store, [[("run", f"effect:{n}", state)] for n in range(effects) for state in STATES], effects
    )


def latency(store: str, samples: int, effects: int = EFFECTS) -> Rate:
    """The commits of one run, one after the other, on an idle store."""
    numbers = itertools.count()
    with _opened(store) as commit:

        def run() -> None:
            for _ in range(BESIDE_EFFECTS + len(STATES) * effects):
                commit([("run", f"effect:{next(numbers)}", "started")])

        return p50_sync(run, samples)


def _committed(store: str, groups: Sequence[Sequence[Record]], effects: int) -> Rate:
    with _opened(store) as commit:
        watch = Stopwatch()
        for group in groups:
            commit(group)
        return watch.rate(effects, commits=len(groups))


def _opened(store: str) -> contextlib.AbstractContextManager[Commit]:
    return _postgres(store) if "://" in store else _sqlite(store)


@contextlib.contextmanager
def _sqlite(path: str) -> Iterator[Commit]:
    write = _WRITE.format(f"VALUES (?, ?, ?, {_OPERATION})")
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            f"PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; {_TABLE} WITHOUT ROWID"
        )

        def commit(records: Sequence[Record]) -> None:
            connection.executemany(write, records)
            connection.commit()

        yield commit


@contextlib.contextmanager
def _postgres(url: str) -> Iterator[Commit]:
    """Each commit is one prepared statement in one round trip."""
    import psycopg  # noqa: PLC0415 - only this store needs it

    one = _WRITE.format(f"VALUES (%s, %s, %s, {_OPERATION})")
    many = _WRITE.format(f"SELECT *, {_OPERATION} FROM unnest(%b::text[], %b::text[], %b::text[])")
    with psycopg.connect(url, autocommit=True, prepare_threshold=0) as connection:
        cursor = connection.execute(_TABLE)

        def commit(records: Sequence[Record]) -> None:
            if len(records) == 1:
                cursor.execute(one, records[0])
            else:
                cursor.execute(many, [list(column) for column in zip(*records, strict=True)])

        yield commit
