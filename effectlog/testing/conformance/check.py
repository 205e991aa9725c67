"""Checks every guarantee against a store and reports the results by name."""

from __future__ import annotations

import asyncio
import inspect
from typing import TYPE_CHECKING

from effectlog.testing.conformance import (
    approvals,
    cancelling,
    children,
    claims,
    concurrency,
    doubt,
    effects,
    evidence,
    idempotency,
    lease,
    limits,
    purge,
    reads,
    runs,
    schedules,
    time,
    waits,
)
from effectlog.testing.conformance.report import Failure, Report
from effectlog.testing.conformance.scratch import Bench

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container

    from effectlog.store.protocol import Store
    from effectlog.testing.conformance.guarantee import Guarantee

_TOPICS = (
    runs,
    claims,
    lease,
    time,
    effects,
    evidence,
    doubt,
    cancelling,
    idempotency,
    purge,
    reads,
    concurrency,
    waits,
    approvals,
    schedules,
    children,
    limits,
)

GUARANTEES: tuple[Guarantee, ...] = tuple(
    guarantee for module in _TOPICS for guarantee in module.topic.guarantees
)
"""Every guarantee that a store must provide, in the order in which they are checked."""


async def check_store(
    open_store: Callable[[], Awaitable[Store]],
    *,
    advance: Callable[[float], Awaitable[None] | None] | None = None,
    shared: bool = True,
    only: Container[str] | None = None,
) -> Report:
    """Check every guarantee against the store that ``open_store`` opens.

    Args:
        open_store: returns an open store. The suite calls it several times and closes each store.
        advance: advances the store's clock by the given seconds, for stores with a movable clock. Without
            ``advance``, the suite sleeps in real time, for a few seconds in total.
        shared: whether separately opened stores see the same data. Pass False for an in-memory store; the
            cross-process guarantees are then reported as skipped.
        only: the names of the guarantees to check. By default all are checked.

    Raises StoreError if the store can't be opened. A failed guarantee is listed in the report, not raised.
    """
    store = await open_store()
    report = Report(store.name)
    try:
        for guarantee in GUARANTEES:
            if only is not None and guarantee.name not in only:
                continue
            if guarantee.shared and not shared:
                report.skipped[guarantee.name] = "separate instances of this store don't see the same data"
                continue
            await _try(guarantee, Bench(store, open_store, _passer(advance)), report)
    finally:
        await store.close()
    return report


async def _try(guarantee: Guarantee, bench: Bench, report: Report) -> None:
    try:
        try:
            await guarantee.check(bench)
        finally:
            await bench.clean()
    except Exception as error:
        # Any exception from the store counts as a failure of this guarantee.
        report.failed.append(Failure(guarantee.name, _reason(error)))
    else:
        report.passed.append(guarantee.name)


def _reason(error: Exception) -> str:
    # Report the original exception, because the cleanup after it may also have failed.
    first: BaseException = error
    while first.__context__ is not None and not first.__suppress_context__:
        first = first.__context__
    return str(first) if isinstance(first, AssertionError) else f"{type(first).__name__}: {first}"


def _passer(
    advance: Callable[[float], Awaitable[None] | None] | None,
) -> Callable[[float], Awaitable[None]]:
    if advance is None:
        return asyncio.sleep

    async def pass_time(seconds: float) -> None:
        result = advance(seconds)
        if inspect.isawaitable(result):
            await result

    return pass_time
