"""A store whose time a test moves by hours, on both databases and for every process that opens it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from effectlog import EffectLog, RunState
from effectlog.clock import SystemClock
from effectlog.store.sqlite import SqliteStore
from support.polling import eventually

MINUTE, HOUR, DAY = 60, 3600, 86_400

# The store asks the server for the time, so the test's own database gets a clock with an offset.
_SERVER_CLOCK = """
CREATE TABLE public.moved AS SELECT 0::float8 AS seconds;
ALTER FUNCTION pg_catalog.clock_timestamp RENAME TO real_timestamp;
CREATE FUNCTION pg_catalog.clock_timestamp() RETURNS timestamptz LANGUAGE plpgsql
AS 'BEGIN RETURN pg_catalog.real_timestamp() + (SELECT seconds FROM public.moved) * interval ''1 second''; END'
"""


class MovedTime(SystemClock):
    """A running clock with an offset, which other processes read from ``folder``."""

    def __init__(self, store: str, folder: Path) -> None:
        self.store, self.folder = store, folder
        self._listeners: list[Callable[[], None]] = []
        self._server: Any = None

    def _offset(self, name: str) -> float:
        try:
            return float((self.folder / name).read_text())
        except FileNotFoundError:
            return 0.0

    def _shift(self, name: str, seconds: float) -> None:
        (new := self.folder / "new").write_text(repr(self._offset(name) + seconds))
        new.replace(self.folder / name)

    def wall(self) -> float:
        return super().wall() + self._offset("wall")

    def boot(self) -> float:
        return super().boot() + self._offset("boot")

    def on_move(self, listener: Callable[[], None], /) -> None:
        self._listeners.append(listener)

    def log(self, **options: Any) -> EffectLog:
        if "://" not in self.store:
            return EffectLog(SqliteStore(self.store, clock=self), check_store=False, **options)
        from effectlog.store.postgres import PostgresStore

        return EffectLog(PostgresStore(self.store, clock=self), check_store=False, **options)

    def step_wall(self, seconds: float) -> None:
        """Set the wall clock, as an administrator would."""
        self._shift("wall", seconds)
        if self._server is not None:
            self._server.execute("UPDATE public.moved SET seconds = seconds + %s", [seconds])
            self._server.execute("NOTIFY effectlog")  # Workers would look only once a second.
        for listener in self._listeners:
            listener()

    def advance(self, seconds: float) -> None:
        self._shift("boot", seconds)
        self.step_wall(seconds)

    async def work(self, log: EffectLog, seconds: float = 2 * DAY, step: float = 0.0) -> None:
        """Let the workers go on for this long, or until no run is left for them.

        The clock jumps from one due run to the next, but by at least ``step`` seconds.
        """
        end = self.wall() + seconds
        while due := (await eventually(lambda: self._due_times(log), interval=0.002))[1:]:
            if self.wall() >= end:
                return
            self.advance(max(0.0, min(max(min(due) - self.wall(), step), end - self.wall())))

    def pass_time(self, seconds: float, step: float = 0.0) -> None:
        """Like ``work``, for a sync test whose workers are other processes."""

        async def work() -> None:
            async with asyncio.timeout(150), self.log() as log:  # A run that never ends fails the test.
                await self.work(log, seconds, step)

        asyncio.run(work())

    async def _due_times(self, log: EffectLog) -> list[float]:
        """Return the present and when each unfinished run is due, or nothing while a worker has work."""
        now, runs = self.wall(), await log.list_runs(values=False)
        settled = {run.id for run in runs if run.state.ended}
        due = []
        for run in runs:
            awaited = run.waiting.run_ids if run.waiting else ()
            if run.state is RunState.RUNNING or (awaited and settled.issuperset(awaited)):
                return []
            if not run.state.settled and run.due_at < datetime(9000, 1, 1, tzinfo=UTC):
                due.append(run.due_at.timestamp())
        return [now, *due] if all(at > now for at in due) else []


@pytest.fixture
def clock(store: str, tmp_path: Path) -> Any:
    moved = MovedTime(store, tmp_path)
    if "://" not in store:
        yield moved
        return
    import psycopg

    with closing(psycopg.connect(store, autocommit=True)) as moved._server:
        moved._server.execute(_SERVER_CLOCK)
        yield moved


@pytest.fixture
async def log(clock: MovedTime) -> AsyncIterator[EffectLog]:
    async with clock.log() as opened:
        yield opened
