"""Inspects a callable to find its name, its kind and whether it is async."""

from __future__ import annotations

import functools
import inspect
from typing import Any

from effectlog.decorators.callables.script_names import module_names
from effectlog.errors import ConfigurationError


def plain(function: Any) -> Any:
    return function.__func__ if isinstance(function, classmethod | staticmethod) else function


def annotated(function: Any) -> Any:
    """Return the function that has the callable's annotations, unwrapping partials and callable objects."""
    function = inspect.unwrap(function)
    while isinstance(function, functools.partial):
        function = inspect.unwrap(function.func)
    if inspect.isroutine(function) or isinstance(function, type):
        return function
    return type(function).__call__


def short_name(function: Any) -> str:
    """Return the callable's ``__name__``, unwrapping partials. For a callable object, use its class name."""
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)


def is_async(function: Any) -> bool:
    """Whether the callable is async. Also handles partials and objects with an async ``__call__``."""
    function = plain(function)
    while isinstance(function, functools.partial):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - tests for async, not for callability
    )


def refuse_generator(function: Any, decorator: str) -> None:
    """Raise TypeError for a generator function, whose yielded values can't be recorded as one result."""
    function = plain(function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"{decorator} can't decorate the generator function {qualified_name(function)}: its values could "
            "not be recorded as one result; collect them and return a list"
        )


def refuse_uncallable(function: Any, decorator: str) -> None:
    if isinstance(function, classmethod | staticmethod) or callable(function):
        return
    hint = f"; a name is given as name={function!r}" if isinstance(function, str) else ""
    raise ConfigurationError(
        f"{decorator} decorates functions, and was given {type(function).__qualname__}{hint}"
    )


def qualified_name(function: Any) -> str:
    """Return ``module.Qualified.name``. For a script, use the module name it would have if imported."""
    return all_names(function)[0]


def all_names(function: Any) -> tuple[str, ...]:
    """Return the function's qualified name, followed by the other names under which it may be stored."""
    function = plain(function)
    while isinstance(function, functools.partial):
        function = function.func
    name = getattr(function, "__qualname__", type(function).__qualname__)
    module = getattr(function, "__module__", None) or type(function).__module__
    return tuple(f"{known}.{name}" for known in module_names(module))


def refuse_subclass(method: Any) -> None:
    """Raise ConfigurationError for an inherited class method: only the base class's name would be stored."""
    owner = getattr(method, "__self__", None)
    if not isinstance(owner, type):
        return
    declared_in = method.__qualname__.rpartition(".")[0]
    if owner.__qualname__ != declared_in:
        raise ConfigurationError(
            f"{owner.__qualname__}.{method.__name__} is inherited: a run is stored with only the task's "
            f"name and would be executed on {declared_in}; declare the task in {owner.__qualname__}, or "
            "make it a static method that takes the subclass-specific values as arguments"
        )
