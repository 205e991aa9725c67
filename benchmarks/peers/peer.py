"""What is known of each system that is measured."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version

from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import AT_A_TIME, EFFECTS

Measure = Callable[[str, int], Rate | Coroutine[None, None, Rate]]
"""Takes a new store's path or URL, and the row's size."""

REMOTE = "remote"
"""The name of the store that is PostgreSQL with a delay."""

POLL = 0.001
"""Seconds between polls, where a latency depends on them. An idle system pays for this with processor time,
which no row counts against it."""


@dataclass(frozen=True, slots=True)
class Peer:
    """A system, how it is measured, and what it promises meanwhile."""

    packages: tuple[str, ...]
    """What to install. The first one names it here. If uvloop is among them, it runs on that loop."""
    stores: tuple[str, ...]
    rows: Mapping[str, Measure]
    """The rows that it takes part in."""
    journals: bool
    """Whether it records each call. A plain queue records jobs alone."""
    started: str
    """Whether it is durable, before a call is made, that the call begins."""
    fsync: str
    after_crash: str
    """What becomes of a call that was under way."""
    set_up: str = ""
    """What a reader of its figures must know."""
    runs_divisor: int = 1
    """A slow system gets only this part of the runs."""
    missing_server: Callable[[], str | None] | None = None
    """For a system with a server of its own: returns how to get that server, if it is absent."""
    launcher: Callable[[], tuple[str, ...]] = tuple
    """Returns what to put before the command of its measurements."""

    @property
    def name(self) -> str:
        return self.packages[0]

    def uses(self, store: str) -> bool:
        """Whether it is measured on this store. The delay can't affect a system with its own server."""
        if store == REMOTE:
            return "postgres" in self.stores and self.missing_server is None
        return store in self.stores

    @property
    def missing(self) -> list[str]:
        """What to do before it can be measured."""
        packages = " ".join(package for package in self.packages if not _installed(package))
        server = self.missing_server() if self.missing_server else None
        return [todo for todo in (packages and f"pip install {packages}", server) if todo]


def queue_rows(
    jobs: Callable[[str, int, int, int], Rate | Coroutine[None, None, Rate]],
) -> dict[str, Measure]:
    """A plain queue's rows. It records no calls, so its sequence is as many jobs of one call, one at a time.

    ``jobs`` takes the store, the number of jobs, the calls in each, and how many jobs may run at a time.
    """
    return {
        "side_by_side": lambda store, runs: jobs(store, runs, EFFECTS, AT_A_TIME),
        "sequence": lambda store, effects: jobs(store, effects, 1, 1),
    }


def _installed(package: str) -> bool:
    try:
        version(package)
    except PackageNotFoundError:
        return False
    return True
