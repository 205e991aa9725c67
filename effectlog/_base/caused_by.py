"""``caused_by``, which matches an error by the error that it wraps, and the base of such matchers."""

from __future__ import annotations

from typing import Any, NoReturn, cast

from effectlog._base.validation import error_types
from effectlog.errors import ConfigurationError


class Matcher(type):
    """The metaclass of an entry that fits wherever an exception class does, but names no class."""

    def __call__(cls, *_: Any, **__: Any) -> NoReturn:
        raise TypeError(f"{cls.__name__} is for final=, not_applied= and give_up_on=; it can't be raised")


class CausedBy(Matcher):
    """The metaclass of what ``caused_by`` returns."""

    causes: tuple[type[BaseException], ...]

    def __instancecheck__(cls, error: Any) -> bool:
        return isinstance(error, Exception) and isinstance(error.__cause__, cls.causes)


def caused_by(*causes: type[BaseException]) -> type[Exception]:
    """Match an error that was raised directly ``from`` one of these, as when an SDK's error is wrapped.

    Use it in ``final=``, ``not_applied=`` or ``give_up_on=``, alone or in a tuple, but not in ``except``:
    ``final=caused_by(stripe.CardError)``. The caller gets the outer error's class, in a replay too. In
    ``final=`` it doesn't match an outer error that ``not_applied=`` names. In ``not_applied=`` it doesn't
    match one that shows a retry or a lost answer, because an earlier request may have been applied.

    Raises ConfigurationError unless it is given exception classes.
    """
    if not error_types(causes, "caused_by"):
        raise ConfigurationError("caused_by() needs the class of the cause, as in caused_by(ValueError)")
    name = f"caused_by({', '.join(cause.__qualname__ for cause in causes)})"
    return cast(
        "type[Exception]", CausedBy(name, (Exception,), {"__module__": "effectlog", "causes": causes})
    )


def by_class(kinds: tuple[type[BaseException], ...]) -> tuple[type[BaseException], ...]:
    """Return the entries that match an error by its own class."""
    return tuple(kind for kind in kinds if not isinstance(kind, Matcher))
