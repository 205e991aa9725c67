"""Polls for a condition, and fails at a deadline with the condition and the last value that was read.

await eventually(lambda: len(sent) == 2)
record = await eventually(run.record, lambda record: record.state.ended)
eventually_sync(path.exists, timeout=2)
"""

from __future__ import annotations

import asyncio
import inspect
import linecache
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from effectlog import EffectLog


TIMEOUT = 100.0
"""Seconds. Just under a test's time limit, so that the failure names the condition."""
INTERVAL = 0.01

_real_monotonic = partial(time.monotonic)  # freezegun would replace a plain alias too.


async def eventually[T](
    read: Callable[[], Awaitable[T] | T],
    holds: Callable[[T], object] = bool,
    *,
    timeout: float = TIMEOUT,
    interval: float = INTERVAL,
) -> T:
    """Return the first value of ``read`` that satisfies ``holds``: by default, the first truthy one.

    An awaitable value is awaited, and cancelled at the deadline. Exceptions of either function propagate.
    Time is the event loop's, as for any ``asyncio.sleep``.
    """
    __tracebackhide__ = True
    last: list[T] = []
    try:
        async with asyncio.timeout(timeout) as deadline:
            while True:
                value = read()
                if inspect.isawaitable(value):
                    value = await value
                if holds(value):
                    return value
                last = [value]
                await asyncio.sleep(interval)
    except TimeoutError:
        if not deadline.expired():
            raise
        raise AssertionError(_message(read, holds, timeout, last)) from None


def eventually_sync[T](
    read: Callable[[], T],
    holds: Callable[[T], object] = bool,
    *,
    timeout: float = TIMEOUT,
    interval: float = INTERVAL,
) -> T:
    """The blocking form of ``eventually``. It checks the deadline between reads, on the real clock."""
    __tracebackhide__ = True
    deadline = _real_monotonic() + timeout
    while not holds(value := read()):
        if _real_monotonic() >= deadline:
            raise AssertionError(_message(read, holds, timeout, [value]))
        time.sleep(interval)
    return value


async def reported(log: EffectLog, pid: int | None = None) -> None:
    """Wait until other processes can see a worker. A busy worker ends runs before its first status report."""
    await eventually(
        lambda: log._engine.read(log._engine.store.workers()),
        lambda workers: any(pid in (None, worker.pid) for worker in workers),
    )


def _message[T](
    read: Callable[..., object], holds: Callable[..., object], timeout: float, last: list[T]
) -> str:
    condition = read if holds is bool else holds
    name = getattr(condition, "__qualname__", repr(condition))
    if name.endswith("<lambda>"):
        code = condition.__code__
        name = linecache.getline(code.co_filename, code.co_firstlineno).strip() or name
    seen = f"the last value was {last[0]!r}" if last else "the first read never returned"
    return f"waited {timeout:g} s for `{name}`; {seen}"
