"""Determines how a worker calls a task's function, including class methods."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from effectlog.errors import ConfigurationError
from effectlog.keys import signature_of

if TYPE_CHECKING:
    import inspect
    from collections.abc import Callable


def callable_form(function: Any, inner: Any, name: str) -> tuple[inspect.Signature, Callable[..., Any]]:
    """Return the signature that callers see and the callable that a worker invokes."""
    signature = signature_of(inner)
    first = next(iter(signature.parameters), None)
    qualified = getattr(inner, "__qualname__", "")
    in_class = "." in qualified.replace("<locals>.", "")
    if isinstance(function, classmethod) or (first == "cls" and in_class):
        parameters = list(signature.parameters.values())[1:]
        return signature.replace(parameters=parameters), _on_its_class(inner)
    if first == "self" and in_class and not isinstance(function, staticmethod):
        raise ConfigurationError(
            f"@durable_task can't decorate the instance method {name}: its object can't be stored; make it "
            "a function or static method that takes the object's id"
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
