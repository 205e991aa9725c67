"""Tracks where a decorated function was defined and whether it is still referenced.

Two tasks with the same stored name would execute each other's runs, so the second declaration is refused.
Redefining the same function is allowed: after a reload, in a rerun notebook cell, or when a running script is
also imported as a module.
"""

from __future__ import annotations

import inspect
import weakref
from pathlib import Path
from typing import Any

from effectlog.decorators.callables.functions import plain, qualified_name
from effectlog.errors import ConfigurationError
from effectlog.user_warnings import users_frame


class Definition:
    """The identity of a decorated function. It lives only as long as the function's wrappers do."""

    __slots__ = ("__weakref__", "code", "is_global", "where")

    def __init__(self, function: Any) -> None:
        code = getattr(inspect.unwrap(plain(function)), "__code__", None)
        frame = (
            users_frame() if code is None else None
        )  # For a partial or a callable object, use the location of the code that decorated it.
        self.code: object = code if frame is None else frame.f_code
        """The code object. All functions created by one ``def`` share it, and a reload creates a new one."""
        self.where = Place(qualified_name(function), *_position(self.code))
        self.is_global = "<" not in self.where.name if frame is None else frame.f_code.co_name == "<module>"
        """Whether a reload replaces the function. False for local functions and lambdas."""

    def replaces(self, other: Definition) -> bool:
        """Whether this function redefines ``other`` because its source was reloaded, rerun or reimported."""
        return self.where.is_same(other.where) and self.is_global and self.code is not other.code


class Place:
    """A function's source location, used in messages and to compare definitions."""

    __slots__ = ("file", "line", "name")

    def __init__(self, name: str, file: str, line: int) -> None:
        self.name = name
        self.file = file
        self.line = line

    def __str__(self) -> str:
        return f"{self.name} ({self.file}:{self.line})" if self.file else self.name

    def is_same(self, other: Place) -> bool:
        return (self.name, self.file) == (other.name, other.file)

    @property
    def is_outermost(self) -> bool:
        """Whether the function is defined outside any other function."""
        return ".<locals>." not in self.name

    def is_beside(self, other: Place) -> bool:
        """Whether both functions are defined directly in the same enclosing function."""
        scope, inside, _ = self.name.rpartition(".<locals>.")
        return bool(inside) and (scope, inside, self.file) == (
            *other.name.rpartition(".<locals>.")[:2],
            other.file,
        )


def _position(code: Any) -> tuple[str, int]:
    """Return the code's file, with symlinks resolved, and its line. Interactive code gives ``("", 0)``.

    A notebook kernel compiles each version of a cell under a different, nonexistent file name.
    """
    if not Path(code.co_filename).exists():
        return "", 0
    return str(Path(code.co_filename).resolve()), code.co_firstlineno


class Known:
    """The registry's record of a definition: its location and a weak reference to it."""

    __slots__ = ("definition", "where")

    def __init__(self, definition: Definition) -> None:
        self.definition = weakref.ref(definition)
        self.where = definition.where

    def may_be_replaced(self, new: Definition) -> bool:
        """Whether ``new`` is the same function again, or replaces a function that was garbage-collected."""
        old = self.definition()
        return self.where.is_same(new.where) and (old is None or old is new or new.replaces(old))

    def conflict(self, stored: str, new: Definition) -> ConfigurationError:
        if not self.where.is_same(new.where):
            return ConfigurationError(
                f"two functions are named {stored!r} as tasks, {self.where} and {new.where}; give one of "
                "them another name="
            )
        return ConfigurationError(
            f"two functions are named {stored!r} as tasks, both made at {new.where} and both in use, so "
            "they would execute each other's runs; give each another name=, and use functools.wraps in any "
            "decorator that returns a wrapper function"
        )
