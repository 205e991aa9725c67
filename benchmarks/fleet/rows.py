"""The measurements. Each yields lines of the table: what was counted, and the figure."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from statistics import median
from typing import TYPE_CHECKING

import psycopg

from benchmarks.throughput.timing import CALLERS, EFFECTS

if TYPE_CHECKING:
    from benchmarks.fleet.rig import Rig

    Lines = Iterator[tuple[str, float]]

_HOUR = 3600.0
_CLAIM = "query ~* 'absurd.claim_task|(due_at <=|workflow_status).*FOR UPDATE.*(SKIP LOCKED|NOWAIT)'"


def within(rig: Rig) -> Lines:
    caller, each, trips, shared = rig.process("open"), rig.size(100), [], []
    for enqueues in (False, True):
        rig.wire.events.clear()
        caller("transactions", rig.url(wired=True), 1, each, enqueues)
        trips.append(rig.wire.events.count("trip") / each)
    rig.end(caller)
    # A slow disk or a standby: commits that arrive during a flush can share the next one.
    rig.sql("ALTER ROLE ALL SET commit_delay = 100000; ALTER ROLE ALL SET commit_siblings = 0")
    for enqueues in (False, True):
        before, caller = rig.flushes(), rig.process("open")
        caller("transactions", rig.url(caller.role), CALLERS, rig.size(10), enqueues)
        rig.end(caller)
        shared.append(CALLERS * rig.size(10) / (rig.flushes() - before))
    yield f"commits a flush, {CALLERS} callers' own transactions", shared[0]
    yield "the same, with an enqueue in each", shared[1]
    yield "round trips of such an enqueue with a key", trips[1] - trips[0]


def idle(rig: Rig) -> Lines:
    workers, seconds = [], rig.size(20)  # Two heartbeats.
    for size in sorted({rig.size(10), rig.size(40)}):
        for worker in rig.workers(size - len(workers)):
            if rig.system != "absurd-sdk":  # Its async worker takes no work until its runs have ended.
                worker("enqueue", worker.role, _HOUR)  # So that there are owners to watch.
            workers.append(worker)
        time.sleep(rig.size(3))
        cpu = rig.server_seconds()
        rig.value("pg_stat_statements_reset()")
        time.sleep(seconds)
        calls = dict(rig.sql("SELECT userid::regrole::text, sum(calls) FROM pg_stat_statements GROUP BY 1"))
        cpu = rig.server_seconds() - cpu
        rates = [calls.get(worker.role, 0) / seconds for worker in workers]
        yield f"{size} idle workers: statements/s of the busiest", max(rates)
        yield f"{size} idle workers: statements/s of the median one", median(rates)
        yield f"{size} idle workers: server CPU for each, ms/s", cpu / seconds / size * 1000


def claims(rig: Rig) -> Lines:
    workers, web, runs = rig.workers(rig.size(6)), rig.process("open"), rig.size(24)
    rig.complete(web, "steadily", runs, 2, 0.05)
    yield f"claims a run, {len(workers)} workers at 2 runs/s", rig.statements("calls", _CLAIM) / runs
    yield "all statements a run there", rig.statements("calls") / runs


def snapshot(rig: Rig) -> Lines:
    rig.workers(2)
    web, runs, history = rig.process("open"), rig.size(30), rig.size(20_000)

    def buffers() -> float:
        rig.complete(web, "steadily", rig.size(10), 5)  # New statistics make new plans.
        rig.complete(web, "steadily", runs, 5, 0.02)
        return rig.statements("shared_blks_hit + shared_blks_read") / runs

    rig.complete(web, "steadily", 1, 5)
    with psycopg.connect(rig.url(), autocommit=True) as report:
        report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM orders")
        rig.complete(web, "history", history)
        rig.sql("ANALYZE")
        held = buffers()
    rig.sql("VACUUM")
    yield f"buffers a run, under a snapshot older than {history:,} runs", held
    yield "the same, as a multiple of the vacuumed store's", held / buffers()


def connections(rig: Rig) -> Lines:
    workers, runs = rig.workers(2), rig.size(20)
    web, other = rig.process("open", wired=True), rig.process("open")
    rig.complete(web, "steadily", runs, 50, rig.size(12) / EFFECTS)  # Long enough for a heartbeat.
    rig.wire.events.clear()
    rig.complete(other, "steadily", runs, 10)
    received = rig.wire.events.count("received")
    time.sleep(rig.size(5))
    yield "connections of a worker, idle after work", max(map(rig.connections, workers))
    yield "connections of a process that only enqueues", max(map(rig.connections, (web, other)))
    yield "packets that wake it, for each run of another process", received / runs


def cold(rig: Rig) -> Lines:
    rig.process("invocation", wired=True)
    yield "round trips to open, run one effect and close", rig.wire.events.count("trip")
    yield "connections for that", rig.wire.events.count("connection")


def light(rig: Rig) -> Lines:
    rig.workers(1)
    web, runs = rig.process("open"), rig.size(80)
    rig.complete(web, "steadily", rig.size(20), 10)
    before = rig.server_seconds()
    rig.complete(web, "steadily", runs, 4)
    yield "server CPU a run at 4 runs/s, ms", (rig.server_seconds() - before) / runs * 1000


def purge(rig: Rig) -> Lines:
    rig.complete(*rig.workers(1), "history", rig.size(2000), EFFECTS)
    purger = rig.process("open", wired=True)
    rig.sql("""
        ANALYZE; CREATE TABLE purged (batch bigint DEFAULT txid_current());
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO public.purged DEFAULT VALUES; RETURN NULL; END';
        CREATE TRIGGER note AFTER DELETE ON effectlog.runs FOR EACH ROW EXECUTE FUNCTION note()""")
    rig.wire.delay = 0.02
    purger("purge")
    *full, rest = (runs for (runs,) in rig.sql("SELECT count(*) FROM purged GROUP BY batch ORDER BY batch"))
    yield "runs in a purge's smallest full batch, at 20 ms a round trip", min(full, default=rest)


def busy(rig: Rig) -> Lines:
    process = rig.process("open")
    rounds = [[process("busy", rig.size(500), sync) for sync in (False, True)] for _ in range(rig.size(5))]
    yield "effects/s of one busy process", median(1 / wall for (wall, _), _ in rounds)
    yield (
        "CPU of a `def` effect there, as a multiple of an async one's",
        median(b / a for (_, a), (_, b) in rounds),
    )


def limits(rig: Rig) -> Lines:
    workers, web, starts, takeovers = rig.workers(rig.size(6)), rig.process("open"), [], []
    yield f"enqueue to result with {len(workers)} workers, median ms", web("latency", rig.size(40)) * 1000
    for number in range(rig.size(8)):
        web("enqueue", f"lost:{number}", 0.0, _HOUR)
        time.sleep(random.uniform(0.2, 1.0))
        # A run appears unannounced and overdue, as from a long transaction whose process dies at its commit.
        began, run = time.monotonic(), f"idempotency_key = 'lost:{number}'"
        rig.sql(f"UPDATE effectlog.runs SET due_at = created_at - 60 WHERE {run}")
        rig.until(f"attempt > 0 FROM effectlog.runs WHERE {run}", 0.01)
        starts.append(time.monotonic() - began)
    yield "start after a lost notification, slowest, ms", max(starts) * 1000
    while len(workers) > 1:
        key = f"kill:{len(workers)}"
        run = f"FROM effectlog.runs JOIN effectlog.workers USING (owner) WHERE idempotency_key = '{key}'"
        workers[0]("enqueue", key, _HOUR)  # An idle worker usually claims its own enqueue.
        rig.until(f"count(*) > 0 {run}")
        time.sleep(random.uniform(1.0, 1.5))
        owner = {worker.pid: worker for worker in workers}[rig.value(f"pid {run}")]
        workers.remove(owner)
        began = time.monotonic()
        owner.kill()
        rig.until(f"attempt = 2 FROM effectlog.runs WHERE idempotency_key = '{key}'", 0.003)
        takeovers.append(time.monotonic() - began)
    yield "takeover after SIGKILL, median ms", median(takeovers) * 1000
    yield "the slowest of them, ms", max(takeovers) * 1000


WITH_PEERS = (within, idle, claims, snapshot, connections, cold, light)
ROWS = {row.__name__: row for row in (*WITH_PEERS, purge, busy, limits)}
