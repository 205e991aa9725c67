"""Checks a value against a type annotation without converting the value.

Only definite mismatches are reported. A value passes if the annotation is unspecific or can't be checked at
run time. As in type checkers, an ``int`` is accepted as a ``float``.
"""

from __future__ import annotations

import inspect
import types
import typing
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from effectlog.codec.classes import field_names, is_namedtuple, is_record
from effectlog.codec.refusal import item, type_name

if TYPE_CHECKING:
    from collections.abc import Iterator

_PLAIN = (str, int, float, bool, bytes)
_TOWER: dict[Any, tuple[type, ...]] = {float: (int, float), complex: (int, float, complex)}
_OPEN = (Any, object, inspect.Parameter.empty)


def misfit(value: object, annotation: Any) -> str | None:
    """Describe the first type mismatch, such as "a list whose [0] is a str", or return None."""
    if type(value) is annotation and annotation in _PLAIN:
        return None
    try:
        found = _first(value, annotation)
    except Exception:  # An annotation can be any object, so inspecting it can raise any error.
        return None
    if found is None:
        return None
    path, inner = found
    return f"{_kind(value)} whose {path} is {inner}" if path else inner


def _kind(value: object) -> str:
    name = type_name(type(value))
    return "None" if value is None else f"{'an' if name[0] in 'aeiou' else 'a'} {name}"


def declared(annotation: Any) -> str:
    """Format an annotation approximately as it appears in source code."""
    return annotation.__qualname__ if isinstance(annotation, type) else str(annotation)


def _first(value: Any, annotation: Any) -> tuple[str, str] | None:
    """Return the path and actual type of the first part of ``value`` that does not match the annotation."""
    annotation = _unwrapped(annotation)
    if isinstance(annotation, str) or any(annotation is open_ for open_ in _OPEN):
        return None
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        arms = [_first(value, part) for part in parts]
        return None if None in arms else next((arm for arm in arms if arm and arm[0]), arms[0])
    if origin is typing.Literal:
        fits = any(type(value) is type(part) and value == part for part in parts)
    elif hasattr(annotation, "__required_keys__"):
        fits = isinstance(value, dict) and _required(annotation) <= value.keys()
    else:
        fits = _is_instance(value, origin or annotation) and not _has_other_length(value, parts)
    if not fits:
        return "", _kind(value)
    for path, inner, part in _declared_parts(value, annotation, parts):
        if (found := _first(inner, part)) is not None:
            return path + found[0], found[1]
    return None


def _unwrapped(annotation: Any) -> Any:
    """Unwrap ``Annotated``, NewType and ``type X = ...`` aliases."""
    while True:
        if annotation is None:
            return type(None)
        if typing.get_origin(annotation) is typing.Annotated:
            annotation = typing.get_args(annotation)[0]
        elif not isinstance(annotation, type) and hasattr(annotation, "__supertype__"):
            annotation = annotation.__supertype__
        elif not isinstance(annotation, type) and hasattr(annotation, "__value__"):
            annotation = annotation.__value__
        else:
            return annotation


def _is_instance(value: object, cls: Any) -> bool:
    try:
        return isinstance(value, _TOWER.get(cls, cls))
    except TypeError:  # ``isinstance`` can't check annotations such as a TypeVar or a protocol.
        return True


def _has_other_length(value: Any, parts: tuple[Any, ...]) -> bool:
    """Whether the value is a tuple whose length differs from its fixed-length annotation."""
    return type(value) is tuple and bool(parts) and ... not in parts and len(parts) != len(value)


def _declared_parts(value: Any, annotation: Any, parts: tuple[Any, ...]) -> Iterator[tuple[str, Any, Any]]:
    """Yield ``(path, part, type)`` for each part of the value that has a declared type."""
    cls: Any = type(value)
    if isinstance(value, dict) and hasattr(annotation, "__required_keys__"):
        hints = _hints(annotation)
        yield from ((item(name), value[name], hints[name]) for name in hints if name in value)
    elif is_namedtuple(cls) or is_record(cls):
        hints, names = _hints(cls), cls._fields if is_namedtuple(cls) else field_names(cls)
        yield from ((f".{name}", getattr(value, name), hints[name]) for name in names if name in hints)
    elif isinstance(value, Mapping) and len(parts) == 2:  # noqa: PLR2004 - key and value types
        for key, inner in value.items():
            yield "key", key, parts[0]
            yield item(key), inner, parts[1]
    elif cls is tuple and ... not in parts:
        yield from ((f"[{n}]", *pair) for n, pair in enumerate(zip(value, parts, strict=False)))
    elif isinstance(value, (Sequence, AbstractSet)) and parts and not _are_all(value, parts[0]):
        yield from ((f"[{n}]", inner, parts[0]) for n, inner in enumerate(value))


def _are_all(value: Any, declared: Any) -> bool:
    """Whether all items have exactly the declared primitive type. This is a fast path for long lists."""
    return declared in _PLAIN and set(map(type, value)) <= {declared}


@lru_cache(maxsize=1024)
def _hints(cls: Any, *, extras: bool = False) -> dict[str, Any]:
    try:
        return typing.get_type_hints(cls, include_extras=extras)
    except Exception:  # An annotation may use a name that is imported only for type checking.
        return {}


def _required(cls: Any) -> set[str]:
    """Return a TypedDict's required keys. ``__required_keys__`` misses NotRequired in string annotations."""
    hints = _hints(cls, extras=True)
    optional = {name for name, hint in hints.items() if typing.get_origin(hint) is typing.NotRequired}
    return set(cls.__required_keys__) - optional if hints else set()
