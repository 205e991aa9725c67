"""Runs user code of an attempt inside the run's locale and schema, and the log's ``around=``."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from effectlog._base.stored_phrases import SKIPS_WRITES
from effectlog._core import carried
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.context import hooks, in_task_body
from effectlog._core.decorators import sessions
from effectlog.codec import orm_rows, tenants
from effectlog.errors import ConfigurationError

_SWALLOWED = (
    "the context manager of EffectLog(around=) swallowed an error of run {}; let errors pass through it"
)


def call(attempt: Attempt, function: Callable[[], Any], values: object) -> Any:
    """Call sync code, in its own thread and context. Load the database rows among its ``values`` first."""
    with (
        hooks.enter_locale(carried.locale.get([])),
        sessions.Watch(partial(_uncommitted, attempt)) as watch,
        contextlib.ExitStack() as stack,
    ):
        tenants.enter(stack, carried.schema.get())
        if (around := attempt.runtime.around) is not None:
            stack.enter_context(_checked(around(), attempt))
        orm_rows.load(orm_rows.rows_in(values))
        return watch.returned(function())
    raise ConfigurationError(_SWALLOWED.format(attempt.run_id))


async def call_async(attempt: Attempt, function: Callable[[], Awaitable[Any]], values: object) -> Any:
    """Like ``call``, for async code."""
    with hooks.enter_locale(carried.locale.get([])), sessions.Watch(partial(_uncommitted, attempt)) as watch:
        async with contextlib.AsyncExitStack() as stack:
            await tenants.enter_async(stack, carried.schema.get())
            if (around := attempt.runtime.around) is not None:
                if hasattr(manager := around(), "__aenter__"):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(_checked(manager, attempt))
            if rows := orm_rows.rows_in(values):
                await orm_rows.off_loop(orm_rows.load, rows)
            return watch.returned(await function())
    raise ConfigurationError(_SWALLOWED.format(attempt.run_id))


def _checked(manager: Any, attempt: Attempt) -> Any:
    if not hasattr(manager, "__enter__"):
        raise ConfigurationError(
            f"EffectLog(around=) returned a {type(manager).__qualname__}, which the code of task "
            f"{attempt.task.name} can't enter. Return a context manager; an async one serves only 'async def'"
        )
    return manager


def _uncommitted(attempt: Attempt, out_of_reach: bool) -> None:
    """Fail a run whose changes in a session can't be committed any more, and warn if they may be."""
    problem = f"task {attempt.task.name} returned with uncommitted changes in an SQLAlchemy session"
    cure = (
        "If an effect has made them, move that write out of the effect, because a replay skips it. "
        "Keep the effect's name and key. Commit or roll back in the function that writes"
    )
    if in_task_body() and out_of_reach:  # An undo would be left in doubt.
        problem += ", which its caller can't commit. The run is not undone"
        if attempt.journal and attempt.task.by_caller and not attempt.task.ignore:
            problem += f". {SKIPS_WRITES}"
        raise attempt.misuse(ConfigurationError(f"{problem}. {cure}"), undoes=False)
    attempt.warn_of_task("uncommitted-session", f"{problem}. {cure}")
