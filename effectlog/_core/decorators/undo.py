"""Validates an effect's ``undo=``, and decides which of the undo's parameters get what."""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from effectlog._core.decorators.functions import VARIADIC, annotated, argument_annotations
from effectlog._core.decorators.registry import DeclaredEffect, check_own_name
from effectlog._core.decorators.spec import Annotation, EffectSpec, Undo
from effectlog._core.keys import Binder, signature_of
from effectlog.errors import ConfigurationError

undos: weakref.WeakSet[DeclaredEffect] = weakref.WeakSet()
"""The effects that this process has as ``undo=``. Without any, workers don't look for undo runs."""


def undo_of(undo: DeclaredEffect, spec: EffectSpec, function: Callable[..., Any], binder: Binder) -> Undo:
    """Declare that ``undo`` reverses the effect ``spec``. Raises ConfigurationError if it can't."""
    what = f"effect {spec.name}: undo={undo.spec.name}"
    _check_effects(what, undo, spec, binder)
    signature = signature_of(undo.function)
    names = tuple(name for name in signature.parameters if name in binder.parameters)
    if ignored := sorted(spec.ignore.intersection(names)):
        raise ConfigurationError(
            f"{what} names {', '.join(ignored)}, which ignore= lets differ between requests, so the right "
            "value for the undo is unknown; let the undo get that value by itself"
        )
    result = _result_parameter(what, signature, binder.parameters)
    accepts = Annotation(annotated(function), argument_annotations)
    undos.add(undo)
    return Undo(undo.spec.name, signature, names, result, accepts, undo.call_with)


def _check_effects(what: str, undo: DeclaredEffect, spec: EffectSpec, binder: Binder) -> None:
    if spec.transactional:
        raise ConfigurationError(
            f"{what} excludes transactional=True; correct its writes in an on_dead= task"
        )
    if binder.first is not None or undo.is_method:
        raise ConfigurationError(
            f"{what}: a method can't have or be an undo, because its object isn't stored; use functions or "
            "static methods that take the object's id"
        )
    if undo.spec.undo is not None:
        raise ConfigurationError(
            f"{what} has an undo= of its own, but an undo is never undone; declare a second effect without "
            "undo= for it"
        )
    check_own_name(what, undo)


def _result_parameter(what: str, signature: inspect.Signature, given: Sequence[str]) -> str | None:
    """Return ``result`` or the undo's first parameter, unless it is one of the effect's parameters."""
    own = [one for one in signature.parameters.values() if one.kind not in VARIADIC]
    others = {one.name: one for one in own if one.name not in given}
    result = next((name for name in ("result", *(one.name for one in own[:1])) if name in others), None)
    if result not in (None, "result") and others[result].default is not inspect.Parameter.empty:
        if others[result].kind is inspect.Parameter.KEYWORD_ONLY:
            result = None
        else:
            raise ConfigurationError(
                f"{what} may or may not want the effect's result as {result!r}, which has a default; remove "
                "the default to get the result, or put '*' before the parameter to keep the default"
            )
    for name, parameter in others.items():
        if name != result and parameter.default is parameter.empty:
            raise ConfigurationError(
                f"{what} needs {name!r}, which the effect doesn't have. An undo takes the effect's result as "
                "its first parameter or as 'result', and any of the effect's parameters by name: "
                f"{', '.join(given) or 'it has none'}"
            )
    return result
