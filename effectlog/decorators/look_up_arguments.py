"""Determines how an effect's arguments are passed to its look-up function.

A look-up that can't accept those arguments is refused at decoration, before any effect is in doubt.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from effectlog.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from effectlog.keys import Binder

Arguments = tuple[tuple[Any, ...], dict[str, Any]]

_KINDS = inspect.Parameter
_POSITIONAL = (_KINDS.POSITIONAL_ONLY, _KINDS.POSITIONAL_OR_KEYWORD)


class LookUpArguments:
    """Maps an effect call's arguments, including defaults, to the signature of the look-up function.

    Arguments are passed by position, or by keyword if the parameter order differs. ``self`` or ``cls`` is
    passed if the look-up accepts it. Raises ConfigurationError if the signatures are incompatible.
    """

    def __init__(
        self, effect: str, look_up: Callable[..., Any], function: Callable[..., Any], binder: Binder
    ) -> None:
        self._binder = binder
        declared = list(inspect.signature(function).parameters.values())
        self._own = declared[1:] if binder.first else declared
        self._first = declared[0].name if binder.first else None
        self._by_name, self._with_first = self._chosen(effect, look_up)

    def arguments(self, instance: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Arguments:
        return self._form(instance, self._binder.bind(args, kwargs), self._by_name, self._with_first)

    def _chosen(self, effect: str, look_up: Callable[..., Any]) -> tuple[bool, bool]:
        try:
            signature = inspect.signature(look_up)
        except (TypeError, ValueError):
            return False, False  # A C function has no signature, so a mismatch appears only when called.
        example = {p.name: _example(p) for p in self._own}
        for with_first in (True, False) if self._first else (False,):
            for by_name in (False, True):
                args, kwargs = self._form(self._first, example, by_name, with_first)
                if _fits(signature, args, kwargs):
                    return by_name, with_first
        names = ", ".join(p.name for p in self._own) or "none"
        method = f" (optionally preceded by {self._first!r})" if self._first else ""
        raise ConfigurationError(
            f"effect {effect}: its look-up {getattr(look_up, '__qualname__', look_up)}{signature} can't be "
            f"called with the effect's parameters, which are: {names}{method}; give it the same parameters"
        )

    def _form(self, instance: Any, values: Mapping[str, Any], by_name: bool, with_first: bool) -> Arguments:
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        if with_first and self._first:
            args.append(instance)
        for parameter in self._own:
            value = values[parameter.name]
            if parameter.kind is _KINDS.VAR_POSITIONAL:
                args.extend(value)
            elif parameter.kind is _KINDS.VAR_KEYWORD:
                kwargs.update(value)
            elif parameter.kind in _POSITIONAL and not by_name:
                args.append(value)
            else:
                kwargs[parameter.name] = value
        return tuple(args), kwargs


def _example(parameter: inspect.Parameter) -> Any:
    """Return a traceable dummy argument: the parameter's name, or a non-clashing name if it is variadic."""
    if parameter.kind is _KINDS.VAR_POSITIONAL:
        return (f"*{parameter.name}",)
    if parameter.kind is _KINDS.VAR_KEYWORD:
        return {"_any_other": ""}
    return parameter.name


def _fits(signature: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether the dummy arguments bind to the signature without any two parameters being swapped."""
    try:
        arrived = signature.bind(*args, **kwargs).arguments
    except TypeError:
        return False
    given = {*args, *kwargs}
    return not any(
        name in given and isinstance(value, str) and value != name for name, value in arrived.items()
    )
