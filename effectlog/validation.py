"""Validates the durations, numbers, sizes, names and exception types that callers pass in.

Invariant: every store can save and compare a valid value, and a valid duration can be added to a timestamp.
"""

from __future__ import annotations

from datetime import timedelta
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar, cast

from effectlog.errors import ConfigurationError, EncodingError
from effectlog.printable import shown

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from effectlog.clock import Duration

F = TypeVar("F", bound="Callable[..., Any]")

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
        f"{what}={given!r}): give seconds {least}, as a number or a timedelta, and at most a century{more}"
    )


def timeout_seconds(given: Duration | None, what: str) -> float | None:
    """Return a timeout in seconds, or None for no timeout. A negative timeout is treated as 0."""
    if given is None:
        return None
    number = given.total_seconds() if isinstance(given, timedelta) else given
    return seconds(max(number, 0) if isinstance(number, int | float) else number, what)


def checked_size(data: bytes, most: int, what: str, *, path: str, value: Any) -> bytes:
    """Return ``data``, or raise EncodingError (prefixed with ``what``) if it exceeds ``most`` bytes."""
    if len(data) <= most:
        return data
    raise EncodingError(
        f"{what} {len(data)} bytes and {most} are allowed; store the data elsewhere and use its "
        "address instead, or raise EffectLog(max_value_bytes=)",
        path=path,
        type_name=type(value).__qualname__,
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
            f"{what} must be a string of 1 to {LONGEST_NAME} characters, not {shown(text)}"
        )
    if not is_storable(text):
        raise ConfigurationError(
            f"{what} has a NUL or a lone surrogate, which no database stores: {shown(text)}"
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


def refuse_options(what: str, given: Iterable[str], known: Iterable[str], words: Mapping[str, str]) -> None:
    """Raise ConfigurationError for an unknown option, suggesting the option that was probably meant."""
    for option in given:
        if option not in known:
            remedy = words.get(option) or f"it has {', '.join(f'{one}=' for one in known)}"
            raise ConfigurationError(f"{what} has no option {option}=; {remedy}")


def answers(what: str, words: Mapping[str, str]) -> Callable[[F], F]:
    """Return a decorator that checks a function's keyword arguments with ``refuse_options``."""

    def decorate(function: F) -> F:
        code = function.__code__
        known = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        known = tuple(name for name in known if name != "self")

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            refuse_options(what, kwargs, known, words)
            return function(*args, **kwargs)

        return cast("F", call)

    return decorate
