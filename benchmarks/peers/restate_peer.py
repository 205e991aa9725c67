"""Restate: a server with a log of its own, which calls durable handlers over HTTP/2.

It uses neither store. It is listed with PostgreSQL because both are servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from datetime import timedelta
from importlib import import_module
from typing import Any

from benchmarks.peers import restate_server
from benchmarks.peers.peer import POLL, Peer
from benchmarks.peers.plain_calls import plain_rows
from benchmarks.peers.restate_server import HOST
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import AT_A_TIME, CALLERS, EFFECTS, LongRun, Stopwatch, by_callers, p50

_START_LIMIT = 60
"""Seconds."""


async def _trivial() -> int:
    return 1


def _app(numbers: Callable[[], Iterable[int]]) -> Any:
    restate = import_module("restate")
    retry = restate.InvocationRetryPolicy(
        initial_interval=timedelta(seconds=POLL), max_attempts=3, on_max_attempts="kill"
    )
    service = restate.Service("peer", invocation_retry_policy=retry)

    async def steps(context: Any) -> int:
        return len([await context.run_typed(f"call-{number}", _trivial) for number in numbers()])

    async def ready(_context: Any) -> bool:
        return True

    service.handler()(steps)
    service.handler()(ready)
    return restate.app([service])


@contextlib.asynccontextmanager
async def _served(app: Any, port: int) -> AsyncIterator[None]:
    """Under load, Granian did a third more than Hypercorn, and mostly more than ``restate.serve``."""
    embed = import_module("granian.server.embed")
    if not hasattr(embed, "Server"):  # Granian 3 has moved it.
        embed = import_module("granian.server.embed.asyncio")
    server = embed.Server(app, address=HOST, port=port, interface="asginl", log_enabled=False)
    serving = asyncio.create_task(server.serve())
    try:
        yield
    finally:
        serving.cancel()


class _Client:
    """Plain requests on connections that stay open, to leave the processor to the server and the handlers."""

    def __init__(self, session: Any, server: restate_server.Server) -> None:
        self._session = session
        self._server = server

    async def deploy(self) -> None:
        """Registers the service, and opens the connections before the clock starts."""
        server = self._server
        async with asyncio.timeout(_START_LIMIT):
            await self._once_up(
                f"{server.admin}/deployments", {"uri": f"http://{HOST}:{server.service_port}"}
            )
            await asyncio.gather(*(self._once_up(f"{server.ingress}/peer/ready") for _ in range(AT_A_TIME)))

    async def run(self) -> Any:
        """Enqueue and result in one request."""
        return await self._request("POST", f"{self._server.ingress}/peer/steps")

    async def run_once(self, key: str) -> Any:
        """The same with an idempotency key."""
        return await self._request("POST", f"{self._server.ingress}/peer/steps", key=key)

    async def enqueue(self) -> Any:
        return (await self._request("POST", f"{self._server.ingress}/peer/steps/send"))["invocationId"]

    async def result(self, invocation: str) -> Any:
        return await self._request("GET", f"{self._server.ingress}/restate/invocation/{invocation}/attach")

    async def _request(self, method: str, url: str, body: object = None, key: str = "") -> Any:
        skipped, headers = () if body else ("Content-Type",), {"Idempotency-Key": key} if key else None
        request = self._session.request(method, url, json=body, headers=headers, skip_auto_headers=skipped)
        async with request as response:
            return await response.json()

    async def _once_up(self, url: str, body: object = None) -> Any:
        while (status := self._server.process.poll()) is None:
            with contextlib.suppress(import_module("aiohttp").ClientError):
                return await self._request("POST", url, body)
            await asyncio.sleep(0.05)
        raise RuntimeError(f"Restate's server exited with status {status}")


@contextlib.asynccontextmanager
async def _deployed(numbers: Callable[[], Iterable[int]] = lambda: range(EFFECTS)) -> AsyncIterator[_Client]:
    with restate_server.started() as server:
        async with (
            _served(_app(numbers), server.service_port),
            import_module("aiohttp").ClientSession(raise_for_status=True) as session,
        ):
            client = _Client(session, server)
            await client.deploy()
            yield client


async def _side_by_side(_store: str, runs: int) -> Rate:
    async with _deployed() as client:
        watch = Stopwatch()
        results = await by_callers([client.run] * AT_A_TIME, runs)
        rate = watch.rate(runs * EFFECTS)
    assert results == [EFFECTS] * runs
    return rate


async def _one_by_one(_store: str, runs: int) -> Rate:
    async with _deployed() as client:
        watch = Stopwatch()
        enqueued = iter(await by_callers([client.enqueue] * CALLERS, runs))
        results = await by_callers([lambda: client.result(next(enqueued))] * CALLERS, runs)
        rate = watch.rate(runs * EFFECTS)
    assert results == [EFFECTS] * runs
    return rate


async def _executed(timed: LongRun) -> LongRun:
    async with _deployed(timed.attempt) as client:
        await client.run()
    return timed


async def _in_sequence(_store: str, effects: int) -> Rate:
    return (await _executed(LongRun(effects))).last_attempt()


async def _replay(_store: str, effects: int) -> Rate:
    logging.disable()  # The first attempt fails on purpose.
    return (await _executed(LongRun(effects, twice=True))).replay()


async def _latency(_store: str, samples: int) -> Rate:
    async with _deployed() as client:
        return await p50(client.run, samples)


@contextlib.contextmanager
def _plain(_store: str, effects: int) -> Iterator[Callable[[str], Any]]:
    with asyncio.Runner(loop_factory=import_module("uvloop").new_event_loop) as runner:
        wait, stack = runner.get_loop().run_until_complete, contextlib.AsyncExitStack()
        try:
            client = wait(stack.enter_async_context(_deployed(lambda: range(effects))))
            yield lambda key: wait(client.run_once(key))
        finally:
            wait(stack.aclose())


PEER = Peer(
    packages=("restate-sdk", "aiohttp", "granian", "uvloop"),
    stores=("postgres",),
    rows={
        "side_by_side": _side_by_side,
        "one_by_one": _one_by_one,
        "sequence": _in_sequence,
        "latency": _latency,
        "replay": _replay,
        **plain_rows(_plain, uses_store=False),
    },
    journals=True,
    started="not awaited, but it is journaled as it begins",
    fsync="yes",
    after_crash="it is repeated when its handler is retried",
    set_up="its own server and store, not PostgreSQL; one partition; handlers on Granian and uvloop; side by side, 100 requests at a time, each of which starts a run and returns its result; its plain call is a request with an idempotency key",
    missing_server=restate_server.missing,
    launcher=restate_server.offline,
)
