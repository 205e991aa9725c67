"""Puts PostgreSQL behind a relay that delays each round trip, as if the server were on another machine."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from statistics import median
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from benchmarks.fleet.rig import Wire


@contextlib.contextmanager
def relayed(url: str, delay: float = 0.0) -> Iterator[tuple[str, Wire]]:
    """Yield the URL of the same database behind a relay, and that relay. ``delay`` is in seconds."""
    from benchmarks.fleet.rig import Wire  # noqa: PLC0415 - needs the extras for PostgreSQL

    parts = urlsplit(url)
    if parts.port is None or parts.hostname is None:
        raise ValueError("the relay needs a PostgreSQL URL with a host and a port")
    with Wire(parts.port, parts.hostname) as wire:
        wire.delay = delay
        account = "".join(parts.netloc.rpartition("@")[:2])
        try:
            yield parts._replace(netloc=f"{account}127.0.0.1:{wire.port}").geturl(), wire
        finally:
            wire.shutdown()


def round_trip(url: str) -> float:
    """Return the median milliseconds of an empty query. The relay's own work adds to its delay."""
    import psycopg  # noqa: PLC0415 - an extra

    taken = []
    with psycopg.connect(url, autocommit=True) as connection:
        for _ in range(200):
            began = time.perf_counter()
            connection.execute("SELECT 1")
            taken.append(time.perf_counter() - began)
    return median(taken) * 1000
