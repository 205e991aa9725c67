"""Wait for several runs at once, inside or outside an attempt."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.attempt.in_flight import running_loop
from effectlog.context import attempt_or_none
from effectlog.errors import ConfigurationError
from effectlog.runs.run import Run, ends_call

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from effectlog.store.rows import RunEnd

R = TypeVar("R")


async def join(runs: Iterable[Run[R]]) -> list[R]:
    """Wait until all the runs have ended, and return their results in the order given.

    Inside an attempt, the calling run is parked once and occupies no worker. Its task body is executed again
    after the last run has ended. Raises the same errors as ``Run.result``, but only after all runs have
    ended. If several runs failed, the error of the first one in ``runs`` is raised.
    """
    wanted = all_of(Run, runs, "join")
    attempt = attempt_or_none()
    if attempt is None:
        return first_error_or_all(
            await asyncio.gather(*(run.result() for run in wanted), return_exceptions=True)
        )
    return _results(wanted, await attempt.call_effect(ends_call("join()", wanted, is_async=True)))


def results_in_attempt(what: str, runs: Sequence[Run[R]], timeout: object = None) -> list[R]:
    """Synchronous ``join`` for use inside an attempt. Raises ConfigurationError on a running event loop."""
    if running_loop() is not None:
        raise ConfigurationError(f"{what} would block a running event loop; await the async version instead")
    attempt = attempt_or_none()
    assert attempt is not None  # noqa: S101 - callers check this
    return _results(runs, attempt.call_effect(ends_call(what, runs, is_async=False, timeout=timeout)))


def _results(runs: Sequence[Run[R]], ends: Sequence[RunEnd]) -> list[R]:
    return [run._outcome(end) for run, end in zip(runs, ends, strict=True)]  # noqa: SLF001 - same package


def all_of(kind: type[R], runs: Iterable[object], name: str) -> list[R]:
    """Return the runs as a list. Raises ConfigurationError if an item is not a ``kind``."""
    found = list(runs)
    wrong = [run for run in found if not isinstance(run, kind)]
    if wrong:
        raise ConfigurationError(f"{name} takes runs, as enqueue returns them, not {wrong[0]!r}")
    return found  # type: ignore[return-value]  # checked above


def first_error_or_all(found: Iterable[Any]) -> list[Any]:
    """Raise the first exception among the items, or return the items if there is none."""
    results = list(found)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results
