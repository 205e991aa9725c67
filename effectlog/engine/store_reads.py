"""Runs callers' coroutines, such as store reads, on the engine's loop.

Every call gets a result or an error. ``end`` stops all running calls, which then raise StoreClosed.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog import telemetry
from effectlog.errors import StoreClosed, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from weakref import WeakSet

    from effectlog.engine.store_outage import Outage

T = TypeVar("T")


class Calls:
    """The calls made while the store is open. Their store errors are added to ``errors``."""

    def __init__(
        self, closed: Callable[[], StoreClosed], errors: WeakSet[StoreError], outage: Outage
    ) -> None:
        self._closed = closed
        self._errors = errors
        self._outage = outage
        self._tasks: set[asyncio.Task[Any]] = set()
        self._ended = False

    async def answered(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Return the coroutine's result, or raise StoreClosed on shutdown. Must run as a separate task."""
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - see the docstring
        self._tasks.add(task)
        telemetry.leave_out_statements()  # The task inherits its caller's context, not the thread's.
        began = time.monotonic()
        try:
            return await coroutine
        except StoreError as error:
            self._errors.add(error)
            self._outage.failed("read", error, began)
            raise
        except asyncio.CancelledError:
            if self._ended:
                raise self._closed() from None
            raise
        finally:
            self._tasks.discard(task)

    async def end(self) -> None:
        """Cancel all calls, including calls that were submitted but have not started yet."""
        for _ in range(2):
            await asyncio.sleep(0)  # Let calls that were submitted before the close start running.
        self._ended = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
