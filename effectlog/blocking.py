"""Provides blocking versions of ``sleep``, ``sleep_until`` and ``join`` for sync tasks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from effectlog._core.context import attempt_or_none
from effectlog._core.decorators.waits import sleep_blocking as sleep
from effectlog._core.decorators.waits import sleep_until_blocking as sleep_until
from effectlog.errors import EffectLogError

if TYPE_CHECKING:  # A module that only declares tasks doesn't load the worker.
    from effectlog._core.sync import SyncRun


__all__ = ["join", "sleep", "sleep_until"]


def join[R](runs: Iterable[SyncRun[R]]) -> list[R]:
    """Blocking version of ``effectlog.join``, for the runs that ``log.sync`` returns."""
    # Imported lazily, so that a module that only declares tasks does not load the worker code.
    from effectlog._core.runs.run import all_of, first_error_or_all, results_in_attempt  # noqa: PLC0415
    from effectlog._core.sync import SyncRun  # noqa: PLC0415

    wanted = all_of(SyncRun, runs, "blocking.join")
    if attempt_or_none() is not None:
        return results_in_attempt("blocking.join()", [run._async for run in wanted])  # noqa: SLF001 - ours
    return first_error_or_all(map(_result_or_error, wanted))


def _result_or_error[R](run: SyncRun[R]) -> R | EffectLogError:
    try:
        return run.result()
    except EffectLogError as error:
        return error
