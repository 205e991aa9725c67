"""Provides wrapt-based wrappers that bind and introspect like the function they wrap.

Type checkers see plain base classes, because wrapt's type hints don't allow subclasses with their own call
signatures. Wrappers copy and pickle like undecorated functions. Copying a function returns the same object. A
function pickles by reference, and a method pickles as its object and its name.
"""

from __future__ import annotations

import pickle
import sys
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Self

import wrapt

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
        return getattr, (self._owner(), self.__wrapped__.__name__)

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

    def _owner(self) -> Any:
        """Return the object or class that the method is bound to. Look up a static method's class by name."""
        bound_to = getattr(self.__wrapped__, "__self__", None)
        return by_reference(self.__wrapped__, enclosing=True) if bound_to is None else bound_to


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
