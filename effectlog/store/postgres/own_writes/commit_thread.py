"""Commits batches on a thread of the store's own, with one blocking connection and no event loop.

The thread tries each batch once: as one statement on cached rows, or else as a pipelined transaction. If that
stores nothing, the thread passes the batch to the store's event loop and waits. So only the loop retries,
waits for locks and reports errors.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from effectlog.store import commands as c
from effectlog.store.caller_transactions import without_waiting
from effectlog.store.postgres.batch import Batch, SetAside, news_of
from effectlog.store.postgres.connection import IDLE_LIFETIME
from effectlog.store.postgres.driver_errors import is_lost, sqlstate
from effectlog.store.postgres.own_writes.applier import Applier
from effectlog.store.postgres.own_writes.durable_commit import COMMITS_PER_ROW, Transactions, Writer
from effectlog.store.postgres.pipeline import Pipeline, RejectedError, UnencodableError
from effectlog.store.postgres.pool import SHORT_WAIT, Pool
from effectlog.store.postgres.server_clock import ServerClock
from effectlog.store.protocol import Apply
from effectlog.store.sql.row_mapping import Columns
from effectlog.store.working_set import RowsNeeded

logger = logging.getLogger("effectlog")

SIZE_CHECK_INTERVAL = 0.25
"""Minimum seconds between checks of whether the tables have outgrown the session's plans."""
SIZE_CHECK_BATCHES = 8
"""Minimum batches between those checks. At a light load, a check for each would cost as much as the batch."""
_MOST_READS = 8
"""The statements that the thread takes off the pool. A process that sends more would delay its commits."""
_FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 600.0
"""Seconds for which the loop commits alone after the thread has failed to connect."""


class CommitThread:
    """Starts the thread. ``on_loop`` schedules a coroutine on the store's loop, which ``pool`` belongs to."""

    def __init__(
        self,
        applier: Applier,
        commits: Transactions,
        pool: Pool,
        sql: Mapping[str, str],
        schema: str,
        clock: ServerClock,
        on_loop: Callable[[Coroutine[Any, Any, Any]], Future[Any]],
    ) -> None:
        self._applier = applier
        self._commits = commits
        self._pool = pool
        self._sql = sql
        self._schema = schema
        self._clock = clock
        self._on_loop = on_loop
        # The session has no other user, so each transaction's settings can be made once for all.
        self._begin, *self._settings = commits.begin.replace("SET LOCAL", "SET").split(";")
        self._settings += [*sql["thread_settings"].split(";\n"), sql["replan_if_grown"]]
        self._count, self._commit = sql["commit"].format(writer="$1::bigint", batch="$2::bigint").split(";")
        self._pipeline: Pipeline | None = None
        self._timeouts = 0
        """The store's count of timeouts when the connection was opened."""
        self._reachable = True
        """Whether the loop has reached the server since the last failure, so that connecting won't hang."""
        self._connect_at, self._pause = 0.0, _FIRST_PAUSE
        self._sizes_checked_at = 0.0
        self._reads = self._unchecked = 0
        self._work: SimpleQueue[Callable[[Apply], None] | None] = SimpleQueue()
        self.put = self._work.put
        pool.suspicion.on_crowded = lambda: self.put(self._make_room)
        self._ended: Future[None] = Future()
        # The loop's context keeps the store's own statements out of the application's traces.
        serve = partial(contextvars.copy_context().run, self._serve)
        self._thread = threading.Thread(target=serve, name="effectlog-postgres", daemon=True)
        self._thread.start()

    async def close(self) -> None:
        """End the thread after the queued work. Stop waiting for it after one transaction's time limit."""
        self._work.put(None)
        ended, _ = await asyncio.wait({asyncio.wrap_future(self._ended)}, timeout=self._pool.limit)
        if ended:
            self._thread.join()

    async def fetch(self, statement: str, *args: Any) -> list[Any] | None:
        """Run a short statement between two commits. Return None if the thread is busy or fails."""
        self._reads += 1
        if self._reads > _MOST_READS:
            return None
        rows: Future[list[Any] | None] = Future()

        def work(_: Apply) -> None:
            if rows.set_running_or_notify_cancel():
                rows.set_result(self._try(lambda pipeline: pipeline.fetch(self._sql[statement], *args)))

        self.put(work)
        await asyncio.wait({answer := asyncio.wrap_future(rows)}, timeout=SHORT_WAIT)
        return None if rows.cancel() else await answer

    def _try[T](self, use: Callable[[Pipeline], Coroutine[Any, Any, T]]) -> T | None:
        """Use the connection, if there is one, for work whose outcome may stay unknown. None: it failed."""
        if (pipeline := self._working()) is not None:
            pipeline.deadline = time.monotonic() + self._pool.limit
            try:
                return without_waiting(use(pipeline))
            except Exception as error:
                self._roll_back(pipeline, error)
        return None

    def _serve(self) -> None:
        try:
            while (work := self._next_work()) is not None:
                work(self._apply)
                del work  # Don't keep the caller's objects alive while the thread is idle.
            self._try(self._commits.remove_writers)
        finally:
            self._disconnect()
            self._ended.set_result(None)

    def _next_work(self) -> Callable[[Apply], None] | None:
        try:
            return self._work.get(timeout=IDLE_LIFETIME)
        except Empty:
            self._disconnect()  # Firewalls drop idle connections without notice.
        return self._work.get()

    # --- Committing -----------------------------------------------------------------------------------------

    def _apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:
        if len(commands) == 1 and isinstance(commands[0], c.ReportWorker) and self._report(commands[0]):
            return [c.Done()]
        writer = self._commits.take_writer()
        try:
            if writer.batch >= COMMITS_PER_ROW:
                self._try(partial(self._commits.replace_if_worn, writer=writer))
            if writer.batch and not self._commits.orphans:  # The loop adds writer rows and ends orphans.
                for method in (self._one_statement, self._transaction):
                    if (pipeline := self._connected(writer)) is None:
                        break
                    writer.backend = pipeline.backend
                    if (outcomes := method(pipeline, writer, commands)) is not None:
                        return outcomes
        finally:
            self._commits.return_writer(writer)
        self._reachable = False
        by_loop: list[c.Outcome] = self._on_loop(self._applier.apply(commands)).result()
        self._reachable = True
        return by_loop

    def _report(self, of: c.ReportWorker) -> bool:
        """Store a worker's status in one statement. It may be repeated, so it needs no writer."""
        row = of.owner, of.worker, of.host, of.pid, of.concurrency, None, of.claimed_at, of.tasks
        if stored := self._try(lambda pipeline: pipeline.fetch(self._sql["commit_report"], *row)):
            self._clock.seen(stored[0][0])
        return bool(stored)

    def _one_statement(
        self, pipeline: Pipeline, writer: Writer, commands: Sequence[c.Command]
    ) -> list[c.Outcome] | None:
        """Apply the batch to cached rows and commit it in one round trip. None: nothing was stored."""
        decided = self._applier.decide(commands)
        if decided is None:
            return None
        pipeline.deadline = time.monotonic() + self._pool.limit
        if decided.working_set.changed_runs:  # Effects alone are written by key, whatever the plan.
            self._replan_if_grown(pipeline)
        rows: list[Any] = []
        pipeline.send(self._sql[decided.statement], (writer.id, writer.batch + 1, *decided.args), rows)
        if not self._lands(pipeline, writer, rows):
            return None
        self._applier.committed(decided.working_set, news=news_of(decided.working_set))
        return decided.outcomes

    def _transaction(
        self, pipeline: Pipeline, writer: Writer, commands: Sequence[c.Command]
    ) -> list[c.Outcome] | None:
        """Apply the batch to locked rows, and send its writes with the COMMIT. None: nothing was stored."""
        if any(isinstance(command, c.Purge) for command in commands):
            return None  # Its search needs a plan for its own conditions; see ``thread_settings``.
        batch = PipelinedBatch(pipeline, self._sql, self._schema)
        pipeline.deadline = time.monotonic() + self._applier.time_limit(self._pool, commands)
        self._replan_if_grown(pipeline)
        pipeline.send(self._begin)
        try:
            outcomes = without_waiting(self._applier.perform(batch, commands))
        except Exception as error:
            self._roll_back(pipeline, error)
            return None
        if batch.wrote:
            rows: list[Any] = []
            pipeline.send(self._count, (writer.id, writer.batch + 1), rows)
            pipeline.send(self._commit)
            if not self._lands(pipeline, writer, rows):
                return None
        else:
            self._roll_back(pipeline)
        self._applier.committed(batch.working_set, news=batch.news)
        if self._applier.may_have_skipped(outcomes):
            self._on_loop(self._applier.free_skipped_runs())
        return outcomes

    def _replan_if_grown(self, pipeline: Pipeline) -> None:
        now = time.monotonic()
        self._unchecked += 1
        if now - self._sizes_checked_at >= SIZE_CHECK_INTERVAL and self._unchecked >= SIZE_CHECK_BATCHES:
            self._sizes_checked_at, self._unchecked = now, 0
            pipeline.send(self._sql["replan_if_grown"])

    def _lands(self, pipeline: Pipeline, writer: Writer, counted: list[Any]) -> bool:
        """Send the queued commit and return whether it is durable. Raise StoreError if that stays unknown.

        ``counted`` receives the result of the statement that increments the writer's counter.
        """
        try:
            pipeline.round_trip()
        except Exception as error:
            if isinstance(error, RejectedError | UnencodableError) and not is_lost(error):
                self._roll_back(pipeline, error)
                return False
            self._disconnect(error)
            return bool(self._on_loop(self._commits.has_landed(self._pool, writer, error)).result())
        stored = bool(counted[0][0])
        writer.batch += stored
        return stored

    def _roll_back(self, pipeline: Pipeline, error: Exception | None = None) -> None:
        if error is not None:
            logger.debug("effectlog: the commit thread gives up a try: %s", sqlstate(error) or type(error))
        if error is None or not is_lost(error):
            try:
                return pipeline.roll_back()
            except Exception as failed:
                error = failed
        self._commits.orphans.add(pipeline.backend)
        return self._disconnect(error)

    # --- The connection -------------------------------------------------------------------------------------

    def _working(self) -> Pipeline | None:
        # A commit sent over a dead connection would have an unknown outcome until the server is back.
        if self._pipeline and (
            self._timeouts != self._pool.suspicion.raised or not self._pipeline.is_alive()
        ):
            self._disconnect()
        return self._pipeline

    def _connected(self, writer: Writer) -> Pipeline | None:
        """Return a connection that is likely to work, or None if the loop has to commit."""
        if self._working() is None and self._reachable and time.monotonic() >= self._connect_at:
            try:
                self._connect(writer)
            except Exception as error:
                self._disconnect()
                logger.log(
                    logging.INFO if self._pause == _FIRST_PAUSE else logging.DEBUG,
                    "effectlog: commits to %s are slower for now, because psycopg can't connect: %s",
                    self._pool.url.name,
                    self._pool.url.hide(str(error)),
                )
                self._connect_at = time.monotonic() + self._pause
                self._pause = min(self._pause * 4, _LONGEST_PAUSE)
            else:
                self._pause = _FIRST_PAUSE
        return self._pipeline

    def _connect(self, writer: Writer) -> None:
        self._timeouts = self._pool.suspicion.raised
        pipeline = self._pipeline = Pipeline(self._pool.url)
        for setting in self._settings:
            pipeline.send(setting)
        # One address can lead to several servers. Only the store's own database has this writer's row.
        if without_waiting(pipeline.fetch(self._sql["read_batch"], writer.id)) != [(writer.batch,)]:
            raise ConnectionError("it seems to reach another database; check the URL's hosts")

    def _make_room(self, _: Apply) -> None:
        """Give up the connection for a while, because the server has refused one that a pool needs."""
        self._disconnect()
        self._connect_at = time.monotonic() + IDLE_LIFETIME

    def _disconnect(self, error: Exception | None = None) -> None:
        if isinstance(error, TimeoutError):
            self._pool.suspicion.record_timeout()
        self._reachable = False
        pipeline, self._pipeline = self._pipeline, None
        if pipeline is not None:
            pipeline.close()


class PipelinedBatch(Batch):
    """A batch whose first reads share one round trip, and whose writes travel with the next trip."""

    def __init__(self, pipeline: Pipeline, sql: Mapping[str, str], schema: str) -> None:
        super().__init__(pipeline, sql, schema, SetAside())
        self._pipeline = pipeline
        self._read_ahead: dict[str, tuple[tuple[Any, ...], list[Any]]] = {}

    async def apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:
        if len(commands) == 1 and isinstance(commands[0], c.Subscribe):  # It needs no row and no time.
            return [await self._perform(commands[0])]
        return await super().apply(commands)

    async def load(self, wanted: RowsNeeded) -> None:
        # The server executes these in order, so it reads a run's effects only after locking the run.
        reads: dict[str, tuple[Any, ...]] = {"lock_runs": (sorted(wanted.runs),)}
        if wanted.effects:
            reads["load_effects"] = tuple(self.arrays(wanted.effects))
        if wanted.unsettled_of:
            reads["load_unsettled"] = (sorted(wanted.unsettled_of),)
        if wanted.keys:
            reads["load_keys"] = tuple(self.arrays(wanted.keys))
        self._read_ahead = {statement: (args, []) for statement, args in reads.items()}
        for statement, (args, rows) in self._read_ahead.items():
            self._pipeline.send(self._sql[statement], args, rows)
        self._pipeline.round_trip()
        await super().load(wanted)
        self._read_ahead.clear()

    async def fetch(self, statement: str, *args: Any, **named: Any) -> list[Any]:
        read_with, rows = self._read_ahead.pop(statement, (None, []))
        return rows if read_with == args else await super().fetch(statement, *args, **named)

    async def write(self, statement: str, *args: Any, **named: Any) -> None:
        self.wrote = True
        self._pipeline.send(self._sql[statement], (*args, *named.values()))

    async def write_rows(self, statement: str, rows: Sequence[Columns]) -> None:
        await super().write_rows("insert_key_or_fail" if statement == "insert_key" else statement, rows)
