"""Warns when a task without ``key=`` is called directly, because nothing is then recorded."""

from __future__ import annotations

import contextlib
import inspect
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from effectlog._base.retry import Retry
from effectlog._base.user_warnings import is_first_in_process, warn
from effectlog._core.context import open_logs, place, plain_task
from effectlog._core.decorators.functions import short_name
from effectlog._core.decorators.spec import TaskSpec


def call_unrecorded(
    spec: TaskSpec, ignored: str, wrapped: Callable[..., Any], _instance: Any, args: Any, kwargs: Any
) -> Any:
    """Call the task's function. ``ignored`` names what the call has from ``with_options``, if anything."""
    if ignored:
        name = short_name(spec.function)
        warn(
            "plain-function",
            f"{name}.with_options(...) was called directly, so its {ignored} ignored and no run is made. "
            f"Pass it to log.run or log.enqueue, or declare {_for_calls(spec)} in the @durable_task of {name}",
        )
    elif open_logs and place.get() is None:
        notice = partial(_warn_unrecorded, spec)
        if spec.is_async:
            return _watched(wrapped(*args, **kwargs), notice)
        token = plain_task.set(notice)
        try:
            return wrapped(*args, **kwargs)
        finally:
            plain_task.reset(token)
    return wrapped(*args, **kwargs)


def _watched(body: Any, notice: Callable[[str], None]) -> Any:
    """Return a coroutine that stands in for the body's, and sets ``plain_task`` while it runs."""
    if not inspect.iscoroutine(body):
        return body

    async def watching() -> Any:
        token = plain_task.set(notice)
        try:
            return await body
        finally:
            with contextlib.suppress(ValueError):  # The garbage collector closes it in another context.
                plain_task.reset(token)

    coroutine: Any = watching()
    coroutine.__name__, coroutine.__qualname__ = body.__name__, body.__qualname__
    weakref.finalize(coroutine, body.close).atexit = False  # Or a cancelled call would warn "never awaited".
    return coroutine


def _warn_unrecorded(task: TaskSpec, effect: str) -> None:
    if is_first_in_process("plain-function", task.name):
        warn(
            "plain-function",
            f"task {task.name} was called as a plain function, so its effect {effect} is not recorded. Declare "
            f"{_for_calls(task)} in its @durable_task, or write {short_name(task.function)}.__wrapped__(...)",
        )


def _for_calls(task: TaskSpec) -> str:
    """With a key alone, a call would make three attempts, and their failure would use the key up."""
    has_own_retries = task.on_dead or task.undoes or task.retry != Retry()
    return "key=" if has_own_retries else 'key= and retry="caller"'
