"""Provides blocking versions of ``sleep``, ``sleep_until`` and ``join`` for sync tasks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal, overload

from effectlog._core.context import attempt_or_none
from effectlog._core.decorators.waits import sleep_blocking as sleep
from effectlog._core.decorators.waits import sleep_until_blocking as sleep_until
from effectlog.errors import EffectLogError

if TYPE_CHECKING:  # A module that only declares tasks doesn't load the worker.
    from effectlog._core.sync import SyncRun


__all__ = ["join", "sleep", "sleep_until"]


@overload
def join[R](runs: Iterable[SyncRun[R]], *, return_exceptions: Literal[False] = False) -> list[R]: ...
@overload
def join[R](runs: Iterable[SyncRun[R]], *, return_exceptions: bool) -> list[R | EffectLogError]: ...
def join[R](
    runs: Iterable[SyncRun[R]], *, return_exceptions: bool = False
) -> list[R] | list[R | EffectLogError]:
    """Blocking version of ``effectlog.join``, for the runs that ``log.sync`` returns."""
    # Imported lazily, so that a module that only declares tasks does not load the worker code.
    from effectlog._core.runs.run import all_of, joined, result_or_error, results_in_attempt  # noqa: PLC0415
    from effectlog._core.sync import SyncRun  # noqa: PLC0415

    wanted = all_of(SyncRun, runs, "blocking.join")
    if attempt_or_none() is None:
        return joined((result_or_error(run.result) for run in wanted), return_exceptions)
    handles = [run._async for run in wanted]  # noqa: SLF001 - ours
    return results_in_attempt("blocking.join()", handles, return_exceptions=return_exceptions)
