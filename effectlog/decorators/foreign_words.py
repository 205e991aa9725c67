"""Suggests the effectlog equivalent when a caller uses another library's option or method."""

from __future__ import annotations

import inspect
import reprlib
from typing import TYPE_CHECKING, Any

from effectlog.errors import ConfigurationError
from effectlog.user_warnings import users_frame

if TYPE_CHECKING:
    from collections.abc import Iterable

_TRIES = ("retries", "max_retries", "max_attempts", "attempts", "tries", "stop", "count", "times")
_PAUSES = (
    *("delay", "retry_delay", "default_retry_delay", "retry_delay_seconds", "wait", "backoff", "max_delay"),
    *("retry_backoff", "retry_backoff_max", "retry_jitter", "jitter", "min_backoff", "max_backoff"),
    *("retry_policy", "autoretry_for", "initial_interval", "interval_seconds", "backoff_factor"),
)
_KEYS = ("idempotency_key", "key", "id", "task_id", "job_id", "workflow_id", "unique_key", "deduplication_id")
_LATER = ("countdown", "wait", "schedule_in", "defer_by", "schedule_to_start_timeout")
_THEN = ("eta", "run_at", "schedule_at", "scheduled_at", "start_time")
_LIMITS = ("time_limit", "soft_time_limit", "timeout_seconds", "execution_timeout", "start_to_close_timeout")

_RETRY = "write retry=Retry(max_attempts=3), which includes the first attempt"
_RETRY_PAUSES = "write retry=Retry(delay=1.0, backoff=2.0, max_delay=60.0)"
_EVERY = "write every='30 2 * * *', or every=timedelta(minutes=5)"
_CALL_KEY = "set it per call, as in log.enqueue(task.with_options(idempotency_key=...), ...)"
_CALL_DUE = "set it per call, as in log.enqueue(task.with_options(delay=60), ...)"

OF_TASKS = {
    **dict.fromkeys(("at", *_THEN, *_LATER), _CALL_DUE),
    **dict.fromkeys(_PAUSES, _RETRY_PAUSES),  # On a task, "wait" means a retry delay.
    **dict.fromkeys(_TRIES, _RETRY),
    **dict.fromkeys(_KEYS, _CALL_KEY),
    **dict.fromkeys(_LIMITS, "write timeout=30"),
    **dict.fromkeys(("event", "events", "trigger"), "write on='order.placed'"),
    **dict.fromkeys(("cron", "crontab", "schedule", "interval", "periodic", "run_every"), _EVERY),
    **dict.fromkeys(("max_concurrency", "concurrency_limit", "limit"), "write concurrency=10"),
}
OF_EFFECTS = {
    **dict.fromkeys(_PAUSES, _RETRY_PAUSES),
    **dict.fromkeys(_TRIES, _RETRY),
    **dict.fromkeys(_LIMITS, "write timeout=30"),
    **dict.fromkeys(_KEYS, "write key='charge:{order_id}'; the key for the destination is operation_id()"),
}
OF_CALLS = {
    **dict.fromkeys(_KEYS, "write idempotency_key='order:A-42'"),
    **dict.fromkeys(_LATER, "write delay=60"),
    **dict.fromkeys(_THEN, "write at=datetime(..., tzinfo=UTC)"),
}
_CALLS = (
    *("delay", "apply_async", "apply", "s", "si", "send", "send_with_options", "submit", "enqueue", "kiq"),
    *("defer", "defer_async", "spawn", "schedule", "push", "start", "run"),
)
"""The names of the methods that start a task in other libraries."""


def no_attribute(name: str, call: str, attribute: str, error: AttributeError) -> AttributeError:
    """Return the AttributeError for a task, with advice if the caller tried another library's API."""
    if attribute not in _CALLS:
        return error
    return AttributeError(
        f"task {name} has no {attribute!r}; 'await log.enqueue({call}, ...)' stores a run for a worker, and "
        f"'await log.run({call}, ...)' executes one here (log.sync.enqueue and log.sync.run without await). "
        f"Set per-call options with {call}.with_options(idempotency_key=, delay=, at=)"
    )


def no_task(given: Any) -> ConfigurationError:
    """Return the error for an argument that is not a task, typically a task's coroutine or its name."""
    if inspect.iscoroutine(given):
        given.close()  # Avoid an additional "never awaited" warning from Python.
        call = given.__qualname__
        return ConfigurationError(
            f"{call}(...) was called before it could be stored; give the task and its arguments separately, "
            f"as in log.enqueue({call}, ...)"
        )
    if not callable(given):
        return ConfigurationError(
            f"a durable task is needed here, not {type(given).__name__} {reprlib.repr(given)}; give the "
            "task itself, followed by its arguments, as in log.enqueue(fulfil, 'A-42')"
        )
    name = getattr(given, "__qualname__", given)
    if hasattr(given, "_self_caller"):  # Only an effect's wrapper has this attribute.
        return ConfigurationError(
            f"{name!r} is an effect, which a task calls; pass a @durable_task function that calls the "
            "effect, or put @durable_task above its @effect"
        )
    return ConfigurationError(f"{name!r} is not a durable task; decorate the function with @durable_task")


def hint_for_call(call: str, given: Iterable[str], parameters: Iterable[str], options: Iterable[str]) -> str:
    """Return a hint to append to the TypeError if the caller passed a call option as a task argument."""
    given = [name for name in given if name not in parameters]
    missing = [name for name in given if name in options]
    if missing:
        named = ", ".join(f"{name}=..." for name in missing)
        return f"; options of a call go into {call}.with_options({named})"
    meant = next((OF_CALLS[name] for name in given if name in OF_CALLS), None)
    return f"; options of a call go into {call}.with_options(...): {meant}" if meant else ""


def refuse_bare(decorator: str, key: Any) -> None:
    """Raise ConfigurationError for a decorator that needs a key and was given the function instead."""
    function = inspect.unwrap(getattr(key, "__func__", key))
    name, code = getattr(function, "__name__", ""), getattr(function, "__code__", None)
    if code is None or name == "<lambda>":
        return
    frame = users_frame()
    # If the calling code defined the function but has not yet bound it to a name, it is being decorated.
    made_here = any(code is constant for constant in frame.f_code.co_consts)
    if not made_here or any(key is named for named in frame.f_locals.values()):
        return
    first = next((one for one in inspect.signature(function).parameters if one not in ("self", "cls")), None)
    example = name if first is None else f"{name}:{{{first}}}"
    raise ConfigurationError(
        f"{decorator} needs a key that names the operation within its run; write "
        f'{decorator}(key="{example}") '
        f"above {name}"
    )
