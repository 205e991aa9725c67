"""The same job in each system, with the system's default polling.

As a program, this is one process of a fleet. Each line of JSON on its input calls a method of its system.
"""

# ruff: noqa: PLC0415 - a process imports only its own system

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import psycopg

from benchmarks.throughput.timing import EFFECTS, p50

SLOTS = 20


async def call(number: int, seconds: float) -> dict[str, Any]:
    await asyncio.sleep(seconds)
    return {"id": f"ch_{number:024}", "status": "succeeded"}


class System:
    succeeded: str
    """The rows of the runs that have succeeded, as SQL."""
    enqueue: Any
    enqueue_within: Any

    def __init__(self, url: str) -> None:
        self.url = url

    async def install(self) -> None:
        """Create the tables."""
        await self.open()
        await self.work()

    async def steadily(self, runs: int, rate: float, seconds: float = 0.0) -> None:
        """Enqueue at this rate, also if the earlier calls have not returned."""
        async with asyncio.TaskGroup() as group:
            for _ in range(runs):
                group.create_task(self.enqueue(uuid4().hex, seconds))
                await asyncio.sleep(1 / rate)

    def connect(self, url: str) -> tuple[Any, Any]:
        """An application's own connection, and its method for SQL."""
        connection = psycopg.connect(url)
        return connection, connection.execute

    async def transactions(self, url: str, callers: int, each: int, enqueues: bool) -> None:
        together = threading.Barrier(callers)

        def caller(_: int) -> None:
            connection, execute = self.connect(url)
            with connection:
                for _ in range(each):
                    execute("INSERT INTO public.orders DEFAULT VALUES")
                    if enqueues:
                        self.enqueue_within(connection, uuid4().hex)
                    together.wait(60)  # Otherwise the interpreter's lock spaces the commits out.
                    connection.commit()

        with ThreadPoolExecutor(callers) as pool:
            await asyncio.to_thread(list, pool.map(caller, range(callers)))


class Effectlog(System):
    succeeded = "effectlog.runs WHERE state = 'succeeded'"

    async def open(self) -> None:
        from effectlog import EffectLog, current_attempt, durable_task, effect

        @effect(key="call:{number}", in_doubt="resend")
        async def step(number: int, seconds: float) -> dict[str, Any]:
            # A run that is taken over ends at once, so that the next kill doesn't hit it again.
            return await call(number, seconds if current_attempt().number == 1 else 0.0)

        @durable_task(name="job")
        async def job(effects: int, seconds: float) -> None:
            for number in range(effects):
                await step(number, seconds)

        self.job, self.log = job, EffectLog(self.url)
        await self.log.open()

    async def work(self) -> None:
        self.worker = await self.log.worker(tasks=[self.job], concurrency=SLOTS).__aenter__()

    async def enqueue(self, key: str, seconds: float, delay: float | None = None) -> Any:
        return await self.log.enqueue(
            self.job.with_options(idempotency_key=key, delay=delay), EFFECTS, seconds
        )

    def enqueue_within(self, connection: Any, key: str) -> None:
        self.log.sync.within(connection).enqueue(self.job.with_options(idempotency_key=key), EFFECTS, 0.0)

    async def invocation(self) -> None:
        await self.open()
        await self.log.run(self.job.with_options(idempotency_key=uuid4().hex), 1, 0.0)
        await self.log.close()

    async def history(self, runs: int, effects: int = 0) -> None:
        await self.log.enqueue_many(self.job, [(effects, 0.0)] * runs)

    async def purge(self) -> None:
        await self.log.purge(0.001)

    async def latency(self, samples: int) -> float:
        async def run() -> None:
            await (await self.enqueue(uuid4().hex, 0.0)).result()

        return (await p50(run, samples)).seconds

    async def busy(self, runs: int, sync: bool) -> list[float]:
        """The wall and CPU seconds of an effect, with 100 runs at a time in this process."""
        from benchmarks.throughput.work import few, few_sync

        task = few_sync if sync else few
        async with self.log.worker(tasks=[task]):
            wall, cpu = time.monotonic(), time.process_time()
            await asyncio.gather(
                *(run.result() for run in await self.log.enqueue_many(task, [(EFFECTS,)] * runs))
            )
            return [spent / runs / EFFECTS for spent in (time.monotonic() - wall, time.process_time() - cpu)]


class Dbos(System):
    succeeded = "dbos.workflow_status WHERE status = 'SUCCESS'"
    client: Any = None

    async def open(self) -> None:
        from dbos import DBOS

        step = DBOS.step()(call)

        @DBOS.workflow(name="job")
        async def job(effects: int, seconds: float) -> None:
            for number in range(effects):
                await step(number, seconds)

        self.job, self.dbos, self.lock = job, DBOS, threading.Lock()

    def _launch(self) -> None:
        config = {"name": "fleet", "system_database_url": self.url, "log_level": "ERROR"}
        self.dbos(config=config | {"application_version": "1", "executor_id": uuid4().hex})
        self.dbos.launch()

    def _client(self) -> Any:
        from dbos import DBOSClient

        with self.lock:
            self.client = self.client or DBOSClient(system_database_url=self.url)
        return self.client

    def _options(self, key: str) -> dict[str, str]:
        return {"queue_name": "jobs", "workflow_name": "job", "workflow_id": key, "app_version": "1"}

    async def work(self) -> None:
        self._launch()
        await self.dbos.register_queue_async("jobs", worker_concurrency=SLOTS)

    async def enqueue(self, key: str, seconds: float) -> None:
        await self._client().enqueue_async(self._options(key), EFFECTS, seconds)

    def connect(self, url: str) -> tuple[Any, Any]:
        from sqlalchemy import NullPool, create_engine

        connection = create_engine(url.replace("://", "+psycopg://"), poolclass=NullPool).connect()
        return connection, connection.exec_driver_sql

    def enqueue_within(self, connection: Any, key: str) -> None:
        self._client().enqueue_in_transaction(connection, self._options(key), EFFECTS, 0.0)

    async def invocation(self) -> None:
        await self.open()
        self._launch()
        await self.job(1, 0.0)
        self.dbos.destroy()

    async def history(self, runs: int) -> None:
        """Take copies of a run through its states. Its workers would need minutes."""
        with psycopg.connect(self.url) as connection:
            connection.execute(f"""
                INSERT INTO dbos.workflow_status SELECT copy.*
                FROM (SELECT w FROM dbos.workflow_status AS w LIMIT 1) AS first, generate_series(1, {runs}) AS n,
                     jsonb_populate_record(w, jsonb_build_object('workflow_uuid', n, 'status', 'ENQUEUED',
                         'queue_name', 'jobs', 'created_at', (w).created_at - {runs} + n)) AS copy""")
            for change in (("PENDING", "ENQUEUED"), ("SUCCESS", "PENDING")):
                connection.execute("UPDATE dbos.workflow_status SET status = %s WHERE status = %s", change)


class Absurd(System):
    succeeded = "absurd.t_default WHERE state = 'completed'"

    async def install(self) -> None:
        from benchmarks.peers.absurd_peer import installed

        async with installed(self.url):
            pass

    async def open(self) -> None:
        from absurd_sdk import AsyncAbsurd

        self.app = AsyncAbsurd(await psycopg.AsyncConnection.connect(self.url, autocommit=True))

        @self.app.register_task("job")
        async def job(params: list[Any], context: Any) -> None:
            for number in range(params[0]):
                await context.step(f"call:{number}", lambda number=number: call(number, params[1]))

    async def work(self) -> None:
        self.worker = asyncio.create_task(self.app.start_worker(concurrency=SLOTS))

    async def enqueue(self, key: str, seconds: float) -> None:
        await self.app.spawn("job", [EFFECTS, seconds], idempotency_key=key)

    def enqueue_within(self, connection: Any, key: str) -> None:
        import absurd_sdk

        absurd_sdk.Absurd(connection).spawn("job", [EFFECTS, 0.0], queue="default", idempotency_key=key)

    async def invocation(self) -> None:
        await self.open()
        await self.app.spawn("job", [1, 0.0], idempotency_key=uuid4().hex)
        await self.app.work_batch()

    async def history(self, runs: int) -> None:
        """Call its functions on the server. Its workers would need minutes."""
        with psycopg.connect(self.url) as connection:
            connection.execute(f"""
                SELECT absurd.spawn_task('default', 'job', '[0, 0]') FROM generate_series(1, {runs}); ANALYZE;
                SELECT absurd.complete_run('default', run_id) FROM absurd.claim_task('default', 'w', 600, {runs})""")


SYSTEMS = {"effectlog": Effectlog, "before": Effectlog, "dbos": Dbos, "absurd-sdk": Absurd}


def main(name: str, url: str) -> None:
    system, loop = SYSTEMS[name](url), asyncio.new_event_loop()
    answers, sys.stdout = sys.stdout, sys.stderr
    threading.Thread(target=loop.run_forever, daemon=True).start()
    try:
        for method, *arguments in map(json.loads, sys.stdin):
            answer = asyncio.run_coroutine_threadsafe(getattr(system, method)(*arguments), loop).result(600)
            print(json.dumps(answer, default=repr), file=answers, flush=True)
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)  # A system's threads would keep the process alive.


if __name__ == "__main__":
    main(*sys.argv[1:])
