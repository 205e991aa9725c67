"""Validates the values and options that callers pass in, and suggests corrections.

Invariant: every store can save and compare a valid value, and a valid duration can be added to a timestamp.
"""

from __future__ import annotations

import inspect
import reprlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import wraps
from typing import Any, TypeGuard, cast

from effectlog._base.internals.callers import is_being_decorated
from effectlog._base.printable import shown
from effectlog._base.signatures import read_signature
from effectlog.clock import Duration
from effectlog.errors import ConfigurationError, EncodingError

CENTURY = 100 * 365.25 * 86_400.0
"""The longest allowed duration, in seconds. The cap keeps every computed timestamp storable."""

MOST = 2**31 - 1
"""The largest integer that every store accepts."""


def seconds(given: Any, what: str, *, positive: bool = False, more: str = "") -> float:
    """Validate a duration, given as a number or a timedelta, and return it in seconds.

    Raises ConfigurationError if the value is non-numeric, negative, NaN or more than a century. With
    ``positive``, 0 is refused too. The error message starts with ``what``, such as ``"purge(older_than"``,
    and ends with ``more``.
    """
    number = given.total_seconds() if isinstance(given, timedelta) else given
    if isinstance(number, int | float) and not isinstance(number, bool):
        least_met = number > 0 if positive else number >= 0
        if least_met and number <= CENTURY:
            return float(number)
    least = "greater than 0" if positive else "from 0 onwards"
    raise ConfigurationError(
        f"{what}={given!r}): give seconds {least}, as a number or a timedelta, and at most a century{more}",
        limit="duration" if isinstance(number, int | float) and number > CENTURY else None,
    )


def timeout_seconds(given: Duration | None, what: str) -> float | None:
    """Return a timeout in seconds, or None for no timeout. A negative timeout is treated as 0."""
    if given is None:
        return None
    number = given.total_seconds() if isinstance(given, timedelta) else given
    return seconds(max(number, 0) if isinstance(number, int | float) else number, what)


class OversizedError(Exception):
    """A value exceeds the size limit. The argument is a lower bound on its size in bytes."""


def encoded_within(encode: Callable[[int], bytes], most: int, what: str, *, path: str, value: Any) -> bytes:
    """Return ``encode(most)``, or raise EncodingError (prefixed with ``what``) if it exceeds ``most``."""
    try:
        if len(data := encode(most)) <= most:
            return data
        size = str(len(data))
    except OversizedError as error:
        size = f"at least {error}"
    raise EncodingError(
        f"{what} {size} bytes and {most} are allowed; store the data elsewhere and use its "
        "address instead, or raise EffectLog(max_value_bytes=)",
        path=path,
        type_name=type(value).__qualname__,
        limit="size",
    )


def whole(given: Any, what: str, *, least: int = 0, most: float = MOST) -> int:
    """Return ``given`` if it is an integer from ``least`` to ``most``. Otherwise raise ConfigurationError."""
    if isinstance(given, int) and not isinstance(given, bool) and least <= given <= most:
        return given
    raise ConfigurationError(f"{what}={given!r}): give a whole number from {least} onwards")


def error_types(given: Any, what: str) -> tuple[type[BaseException], ...]:
    """Return one or more exception types as a tuple. Raise ConfigurationError for any other value."""
    types = tuple(given) if isinstance(given, tuple | list) else (given,)
    for kind in types:
        if not isinstance(kind, type) or BaseException not in kind.__mro__:
            raise ConfigurationError(
                f"{what}: {kind!r} is not an exception type; give a class such as ValueError, or a tuple of "
                "classes"
            )
    return types


def texts(given: Any, what: str) -> tuple[str, ...]:
    """Return one or more strings as a tuple. Raise ConfigurationError for any other value."""
    found = (given,) if isinstance(given, str) else given
    if isinstance(found, tuple | list | set | frozenset) and all(isinstance(text, str) for text in found):
        return tuple(found)
    raise ConfigurationError(f"{what}{given!r}; give a string or a tuple of strings")


LONGEST_NAME = 512
"""The maximum length of a key or name, in characters."""


def check_name(what: str, text: object) -> str:
    """Return ``text`` if it is a storable name, or raise ConfigurationError prefixed with ``what``."""
    if not isinstance(text, str) or not 0 < len(text) <= LONGEST_NAME:
        raise ConfigurationError(
            f"{what} must be a string of 1 to {LONGEST_NAME} characters, not {shown(text)}",
            limit="key" if isinstance(text, str) else None,
        )
    if not is_storable(text):
        raise ConfigurationError(
            f"{what} has a NUL or a lone surrogate, which no database stores: {shown(text)}", limit="key"
        )
    return text


def is_storable(text: str) -> bool:
    """Whether the text is free of NULs (which PostgreSQL forbids) and lone surrogates (invalid in UTF-8)."""
    if "\x00" in text:
        return False
    try:
        return text.isascii() or bool(text.encode())
    except UnicodeEncodeError:
        return False


def is_name(by: object) -> TypeGuard[str]:
    """Whether the value can be stored as the name of whoever decides."""
    return isinstance(by, str) and bool(by.strip()) and is_storable(by)


def refuse_options(what: str, given: Iterable[str], known: Iterable[str]) -> None:
    for option in given:
        if option not in known:
            hint = _on_the_task([option]) or f"; it has {'=, '.join(known)}="
            raise ConfigurationError(f"{what} has no option {option}={hint}")


def answers[F: Callable[..., Any]](what: str) -> Callable[[F], F]:
    """Return a decorator that checks a function's keyword arguments with ``refuse_options``."""

    def decorate(function: F) -> F:
        code = function.__code__
        known = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        known = tuple(name for name in known if name != "self")

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            refuse_options(what, kwargs, known)
            return function(*args, **kwargs)

        return cast("F", call)

    return decorate


# --- Advice for common mistakes -----------------------------------------------------------------------------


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
    unknown = [name for name in given if name not in parameters]
    named = ", ".join(f"{name}=..." for name in unknown if name in options)
    return f"; options of a call go into {call}.with_options({named})" if named else _on_the_task(unknown)


def _on_the_task(given: Iterable[str]) -> str:
    misplaced = (name for name in given if name in ("priority", "queue", "fair_key"))
    return next((f"; declare it with @durable_task({name}=...)" for name in misplaced), "")


def refuse_bare(decorator: str, key: Any) -> None:
    """Raise ConfigurationError for a decorator that needs a key and was given the function instead."""
    function = inspect.unwrap(getattr(key, "__func__", key))
    name, code = getattr(function, "__name__", ""), getattr(function, "__code__", None)
    if code is None or name == "<lambda>" or not is_being_decorated(key, code):
        return
    first = next((one for one in read_signature(function).parameters if one not in ("self", "cls")), None)
    example = name if first is None else f"{name}:{{{first}}}"
    raise ConfigurationError(
        f"{decorator} needs a key that names the operation within its run; write "
        f'{decorator}(key="{example}") above {name}'
    )


# --- Pagination cursors -------------------------------------------------------------------------------------


def encode_cursor(place: tuple[float, str, str]) -> str:
    since, run_id, key = place
    return f"{since!r} {run_id} {key}"


def decode_cursor(text: str | None, action: str) -> tuple[float, str, str] | None:
    """Parse a cursor that a caller passed to ``action``. Raises ConfigurationError if it is invalid."""
    if text is None:
        return None
    with suppress(ValueError, AttributeError):
        since, run_id, key = text.split(" ", 2)
        return float(since), run_id, key
    raise ConfigurationError(f"{action}(after={text!r}): give the place of one that was listed")
