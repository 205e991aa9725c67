"""Tracks futures that must fail if their event loop dies before completing them.

A thread that waits on a future doesn't check whether the loop is still alive. After ``fail`` is called, every
pending future fails, including futures that are added later.
"""

from __future__ import annotations

import contextlib
from concurrent.futures import Future, InvalidStateError
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")


class PendingFutures:
    """The futures that one event loop has not completed yet."""

    def __init__(self) -> None:
        self._futures: set[Future[Any]] = set()
        self._error: Callable[[], BaseException] | None = None

    def add(self, future: Future[T]) -> Future[T]:
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        if self._error is not None:  # Check after adding, so that a concurrent ``fail`` can't be missed.
            self._answer(future)
        return future

    def fail(self, error: Callable[[], BaseException]) -> None:
        """Fail all pending futures, because the event loop has ended."""
        self._error = error
        for future in list(self._futures):
            self._answer(future)

    def _answer(self, future: Future[Any]) -> None:
        assert self._error is not None  # noqa: S101 - set by ``fail``
        with contextlib.suppress(InvalidStateError):  # The future has completed meanwhile.
            future.set_exception(self._error())
