"""Inspects, names and wraps the function that a decorator receives."""

from __future__ import annotations

import functools
import inspect
import os
import pickle
import sys
from collections.abc import Callable
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, get_type_hints

import wrapt

from effectlog._core.keys import signature_of
from effectlog.errors import ConfigurationError

VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def plain(function: Any) -> Any:
    return function.__func__ if isinstance(function, classmethod | staticmethod) else function


def _without_partials(function: Any) -> Any:
    return _without_partials(function.func) if isinstance(function, functools.partial) else function


def annotated(function: Any) -> Any:
    """Return the function that has the callable's annotations, unwrapping partials and callable objects."""
    function = inspect.unwrap(function)
    while isinstance(function, functools.partial):
        function = inspect.unwrap(function.func)
    if inspect.isroutine(function) or isinstance(function, type):
        return function
    return type(function).__call__


def argument_annotations(function: Callable[..., Any]) -> Any:
    """Return one type that mentions the types of all parameters, by which a codec finds their classes."""
    try:
        hints = get_type_hints(function, include_extras=True)
    except Exception:
        return Any
    hints.pop("return", None)
    return tuple.__class_getitem__(tuple(hints.values())) if hints else Any


def short_name(function: Any) -> str:
    """Return the callable's ``__name__``, unwrapping partials. For a callable object, use its class name."""
    function = _without_partials(function)
    return getattr(function, "__name__", type(function).__name__)


def is_async(function: Any) -> bool:
    """Whether the callable is async. Also handles partials and objects with an async ``__call__``."""
    function = _without_partials(plain(function))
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
    function = _without_partials(plain(function))
    name = getattr(function, "__qualname__", type(function).__qualname__)
    module = getattr(function, "__module__", None) or type(function).__module__
    return tuple(f"{known}.{name}" for known in _module_names(module))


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


def callable_form(
    function: Any, inner: Any, name: str, *, keyed: bool
) -> tuple[inspect.Signature, Callable[..., Any]]:
    """Return the signature that callers see and the callable that a worker invokes.

    The instance of a ``keyed`` method is stored like any other argument.
    """
    signature = signature_of(inner)
    first = next(iter(signature.parameters), None)
    qualified = getattr(inner, "__qualname__", "")
    in_class = "." in qualified.replace("<locals>.", "")
    if isinstance(function, classmethod) or (first == "cls" and in_class):
        parameters = list(signature.parameters.values())[1:]
        return signature.replace(parameters=parameters), _on_its_class(inner)
    if first == "self" and in_class and not keyed and not isinstance(function, staticmethod):
        raise ConfigurationError(
            f"@durable_task can't decorate the instance method {name} without key=; make it a function or "
            "static method that takes the object's id. With key=, each call is durable and stores its "
            "object, which must be a Django row, a dataclass or another storable value. For a service "
            'object, declare @durable_task(key=..., ignore=["self"])'
        )
    return signature, inner


def _on_its_class(inner: Any) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        owner: Any = sys.modules[inner.__module__]
        path = inner.__qualname__.split(".")[:-1]
        if "<locals>" in path:
            raise ConfigurationError(
                f"{inner.__qualname__} is a class method inside a function; move its class to module level"
            )
        for part in path:
            owner = getattr(owner, part)
        return inner(owner, *args, **kwargs)

    call.__name__ = inner.__name__
    return call


# --- Module names of scripts --------------------------------------------------------------------------------
# Runs and run keys are scoped by task name, so a function with two names could run twice for one key.
# Stored runs may have a script's other names, which are therefore aliases.

_MAIN = ("__main__", "__mp_main__")
"""A script's module name in its own process, and in the processes that ``multiprocessing`` spawns."""
_STARTED = "_EFFECTLOG_SCRIPT"
"""The environment variable that gives spawned children the script's start directory, which they lack."""
_PROJECT_MARKERS = ("pyproject.toml", "setup.py", "setup.cfg", "requirements.txt", "manage.py", ".git")
"""A directory that contains one of these entries is a project root, and is never treated as a package."""


def _module_names(module: str) -> tuple[str, ...]:
    """Return a module's stored name, such as ``app.tasks`` for ``app/tasks.py``, followed by its aliases."""
    found = sys.modules.get(module)
    file, spec = getattr(found, "__file__", None), getattr(found, "__spec__", None)
    if module not in _MAIN or spec is not None:
        name = module if spec is None or module not in _MAIN else str(spec.name)
        # The module may be imported from inside its package, as in ``cd app && effectlog worker tasks``.
        names = (name,) if file is None or "." in name else (name, *_from_outside(file, name))
    elif file is None:
        names = ("__main__",)
    else:
        names = _by_file(file, sys.argv[0] if sys.argv else "")
        names = names if len(names) > 1 else (*names, *_from_outside(file, names[0]))
    # A stored run of a spawned child may have the name ``__main__``.
    return (*names, "__main__") if module == "__mp_main__" else names


@lru_cache(maxsize=256)
def _from_outside(file: str, name: str) -> tuple[str, ...]:
    """Return the dotted names that a top-level module would have if imported from a parent directory."""
    found = tuple(longer for longer in _by_file(file, "") if longer.endswith(f".{name}"))
    folder = Path(file).resolve().parent
    if found or folder != Path.cwd() or not _may_be_package(folder) or (folder / folder.name).exists():
        return found
    return (f"{folder.name}.{name}",)


def _may_be_package(folder: Path) -> bool:
    return folder.name.isidentifier() and not any((folder / name).exists() for name in _PROJECT_MARKERS)


@lru_cache(maxsize=256)
def _by_file(file: str, typed: str) -> tuple[str, ...]:
    """Return the module names under which a file can be imported, longest first.

    Each enclosing package adds a part to the name. A directory without ``__init__.py`` counts as a package
    only if it is part of the relative path on the command line (``typed``), as with ``python -m``.
    """
    path, here = Path(file).resolve(), Path.cwd()
    below = bool(typed) and not Path(typed).is_absolute() and (here / typed).resolve() == path
    if below:
        os.environ[_STARTED] = f"{here}{os.pathsep}{path}"
    elif os.environ.get(_STARTED, "").endswith(f"{os.pathsep}{path}"):
        here, below = Path(os.environ[_STARTED].partition(os.pathsep)[0]), True
    names, folder = [path.stem], path.parent
    while _may_be_package(folder):
        if not ((folder / "__init__.py").exists() or (below and here in folder.parents)):
            break
        names.append(f"{folder.name}.{names[-1]}")
        folder = folder.parent
    return tuple(reversed(names))


# --- Wrappers -----------------------------------------------------------------------------------------------
# Type checkers see plain base classes, because wrapt's type hints don't allow subclasses with their own call
# signatures. Wrappers copy and pickle like undecorated functions. Copying a function returns the same object.
# A function pickles by reference, and a method pickles as its object and its name.

if TYPE_CHECKING:

    class _BoundWrapper:
        __wrapped__: Any
        _self_parent: Any

    class _Wrapper:
        __wrapped__: Any

        def __init__(self, wrapped: Any, wrapper: Any) -> None: ...

else:
    _BoundWrapper = wrapt.BoundFunctionWrapper
    _Wrapper = wrapt.FunctionWrapper


class BoundFunctionWrapper(_BoundWrapper):
    """A wrapped function that was accessed through its class or an instance."""

    def __repr__(self) -> str:
        bound_to = getattr(self.__wrapped__, "__self__", None)
        # Avoid the instance's ``repr``, which may include this method and recurse.
        to = "" if bound_to is None or isinstance(bound_to, type) else f", of a {type(bound_to).__qualname__}"
        return f"<{self._self_parent._self_described()}{to}>"  # noqa: SLF001 - wrapt's attribute prefix

    def __str__(self) -> str:
        return repr(self)

    def __reduce__(self) -> tuple[Any, ...]:
        owner = getattr(self.__wrapped__, "__self__", None)
        if owner is None:  # A static method's class is looked up by name.
            owner = by_reference(self.__wrapped__, enclosing=True)
        return getattr, (owner, self.__wrapped__.__name__)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return self.__reduce__()

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        bound_to = getattr(self.__wrapped__, "__self__", None)
        if bound_to is None or isinstance(bound_to, type):
            return self
        twin = deepcopy(bound_to, memo)  # The copy is still incomplete if the object refers to this method.
        return self._self_parent.__get__(twin, type(twin))


class FunctionWrapper(_Wrapper):
    """A wrapper that intercepts calls and otherwise behaves like the wrapped function."""

    if not TYPE_CHECKING:
        __bound_function_wrapper__ = BoundFunctionWrapper

    def __repr__(self) -> str:
        return f"<{self._self_described()}>"

    def __str__(self) -> str:
        return repr(self)

    def _self_described(self) -> str:
        """Describe the task or effect for ``repr``, including its stored name."""
        raise NotImplementedError

    def __reduce__(self) -> Any:
        return _qualified(self.__wrapped__)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.__reduce__()

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self


def _qualified(function: Any) -> str:
    name = getattr(function, "__qualname__", None)
    if name is None:
        raise pickle.PicklingError(
            f"can't pickle {function!r} once it is decorated: it has no importable name"
        )
    return str(name)


def by_reference(function: Any, *, enclosing: bool = False) -> Any:
    """Look up the object at the function's module and qualified name, or with ``enclosing`` its parent.

    Raises PicklingError if there is no such object.
    """
    path = _qualified(function).split(".")
    found: Any = sys.modules.get(function.__module__)
    try:
        for part in path[:-1] if enclosing else path:
            found = getattr(found, part)
    except AttributeError:
        raise pickle.PicklingError(
            f"can't pickle {function.__module__}.{function.__qualname__}: that name is not importable"
        ) from None
    return found
