"""Checks values against type annotations, and converts values that arrive as plain JSON."""

from __future__ import annotations

import inspect
import sys
import types
import typing
from annotationlib import Format, ForwardRef, get_annotations
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, count, cycle, repeat
from typing import Any, cast

import msgspec

from effectlog._base.written_numbers import Written
from effectlog.codec.classes import (
    REGISTER,
    BadValueError,
    attribute,
    classes_in,
    is_namedtuple,
    is_pydantic,
    is_record,
    is_storable,
    item,
    layout_of,
    real_class,
    registered_form,
    type_name,
)
from effectlog.codec.forms import content_of, form_of
from effectlog.codec.json_codec import MAX_DEPTH, Tagger
from effectlog.errors import DecodingError, EncodingError

# --- Checking against an annotation -------------------------------------------------------------------------
# Only definite mismatches are reported. A value passes if the annotation is unspecific or can't be checked at
# run time. As in type checkers, an ``int`` is accepted as a ``float``.

_PLAIN = (str, int, float, bool, bytes)
_TOWER: dict[Any, tuple[type, ...]] = {float: (int, float), complex: (int, float, complex)}
_KEY = object()
_MOST_CHECKS = 4096
_OPEN = (Any, object, inspect.Parameter.empty)


def misfit(value: object, annotation: Any) -> str | None:
    """Describe the first type mismatch, such as "a list whose [0] is a str", or return None."""
    if type(value) is annotation and annotation in _PLAIN:
        return None
    try:
        found = _check_of(annotation).first_misfit(value, {})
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


type _Misfit = tuple[str, str]
"""The path and the actual type of a part that does not match its annotation."""
type _Parts = tuple[Callable[[Any], str], Callable[[Any], Iterable[tuple[Any, Any, _Check]]]]
"""For one class: how to name a place, and how to list each declared part with its place and its check."""


class _Check:
    """One annotation, read once. Its parts are read when a value first needs them, as they may name it."""

    def __init__(self, annotation: Any) -> None:
        self._given = annotation  # Kept, so that its id is not reused.
        self._annotation = annotation = _unwrapped(annotation)
        self._origin, self._args = typing.get_origin(annotation), typing.get_args(annotation)
        self.cls = self._origin or annotation
        self._is_union = self._origin is types.UnionType
        self._has_keys = hasattr(annotation, "__required_keys__")
        self._is_open = (
            isinstance(annotation, str)
            or any(annotation is open_ for open_ in _OPEN)
            or (self._is_union and Any in self._args)
        )
        self.sure: set[type] = set()
        """The classes of which every instance fits, and has no part to check."""
        self._parts: dict[type, _Parts] = {}
        self._arms: dict[type, list[_Check]] = {}
        """A union's arms for each class, the likeliest first."""

    def first_misfit(self, value: Any, seen: dict[tuple[int, int], Any]) -> _Misfit | None:
        cls = type(value)
        if self._is_open:
            self.sure.add(cls)
            return None
        if self._is_union:
            return self._in_union(value, seen)
        if self._origin is typing.Literal:
            fits = (cls, value) in zip(map(type, self._args), self._args, strict=True)
            return None if fits else ("", _kind(value))
        if self._has_keys:
            fits = isinstance(value, dict) and _required(self._annotation) <= value.keys()
        else:
            fits = _is_instance(value, self.cls)
        if not fits or _has_other_length(value, self._args):
            return "", _kind(value)
        segment, parts = self._parts.get(cls) or self._parts.setdefault(cls, self._parts_of(cls))
        for place, part, check in parts(value):
            if type(part) not in check.sure and (found := check.first_misfit(part, seen)):
                return segment(place) + found[0], found[1]
        return None

    def _in_union(self, value: Any, seen: dict[tuple[int, int], Any]) -> _Misfit | None:
        # Without ``seen``, arms that share a recursive field would double the work at each level.
        if (place := (id(value), id(self))) not in seen:
            found: list[_Misfit] = []
            if (cls := type(value)) not in self._arms:
                self._arms[cls] = sorted(map(_check_of, self._args), key=lambda arm: arm.cls is not cls)
            for arm in self._arms[cls]:
                if (one := arm.first_misfit(value, seen)) is None:
                    self.sure |= arm.sure
                    found.clear()
                    break
                found.append(one)
            deepest = next((one for one in found if one[0]), found[0]) if found else None
            seen[place] = deepest, value, self  # The entry also keeps both ids in use.
        return cast("_Misfit | None", seen[place][0])

    def _parts_of(self, cls: Any) -> _Parts:
        checks = [_check_of(one) for one in self._args]
        if self._has_keys:
            hints = {name: _check_of(hint) for name, hint in _hints(self._annotation).items()}
            return item, lambda value: ((key, value[key], hints[key]) for key in hints if key in value)
        if is_namedtuple(cls) or is_record(cls):
            fields = cls._fields if is_namedtuple(cls) else layout_of(cls).names
            hints = {name: _check_of(_hints(cls)[name]) for name in fields if name in _hints(cls)}
            return attribute, lambda value: zip(
                hints, map(getattr, repeat(value), hints), hints.values(), strict=True
            )
        if issubclass(cls, Mapping) and len(checks) == 2:  # noqa: PLR2004 - key and value types
            return _key_or_item, lambda value: chain(
                zip(repeat(_KEY), value, repeat(checks[0])), zip(value, value.values(), repeat(checks[1]))
            )
        if cls is tuple and ... not in self._args:
            return item, lambda value: zip(count(), value, checks)
        if issubclass(cls, (Sequence, AbstractSet)) and checks:
            are_sure = checks[0].sure.issuperset
            return (
                item,
                lambda value: () if are_sure(map(type, value)) else zip(count(), value, repeat(checks[0])),
            )
        if cls is self._annotation or (cls is int and self._annotation is float):
            self.sure.add(cls)
        return item, lambda _: ()


def _key_or_item(place: object) -> str:
    return "key" if place is _KEY else item(place)


_checks: dict[int, _Check] = {}
"""By id, because an annotation may have no hash, and equal ones may differ in their order."""


def _check_of(annotation: Any) -> _Check:
    if (check := _checks.get(id(annotation))) is None:
        if len(_checks) > _MOST_CHECKS:
            _checks.clear()
        check = _checks[id(annotation)] = _Check(annotation)
    return check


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


@lru_cache(maxsize=1024)
def _hints(cls: Any, *, extras: bool = False) -> dict[str, Any]:
    try:
        return typing.get_type_hints(cls, include_extras=extras)
    except Exception:  # An annotation may use a name that is imported only for type checking.
        return {}


@lru_cache(maxsize=1024)
def _required(cls: Any) -> set[str]:
    """Return a TypedDict's required keys. ``__required_keys__`` misses NotRequired in string annotations."""
    hints = _hints(cls, extras=True)
    optional = {name for name, hint in hints.items() if typing.get_origin(hint) is typing.NotRequired}
    return set(cls.__required_keys__) - optional if hints else set()


# --- Converting to an annotation ----------------------------------------------------------------------------

_UNDECLARED = (Any, inspect.Signature.empty)


def return_annotation(function: Callable[..., Any]) -> Any:
    """Return the function's resolved return annotation, or ``Any`` if it can't be resolved.

    Call this on first use, not at decoration, because the annotation may name a class that is defined later.
    """
    target = inspect.unwrap(function)
    try:
        return typing.get_type_hints(target, include_extras=True).get("return", Any)
    except Exception:
        declared = get_annotations(target, format=Format.FORWARDREF).get("return", Any)
        return Any if isinstance(declared, str | ForwardRef) else declared


def convert(value: object, annotation: Any) -> Any:
    """Convert ``value`` to the annotated type, such as a string to a date or UUID, or a dict to a model.

    The value is unchanged if it already has that type or if there is no annotation. Raises ``DecodingError``,
    describing the mismatch, if the conversion fails.
    """
    if isinstance(annotation, str) or any(annotation is undeclared for undeclared in _UNDECLARED):
        return value
    try:
        return _convert(value, annotation)
    except Exception as error:
        raise DecodingError(
            f"a value of type {type_name(type(value))} does not fit the declared {declared(annotation)}: "
            f"{error}",
            path="",
            type_name=type_name(type(value)),
        ) from error


def _convert(value: object, annotation: Any) -> Any:
    if any(is_storable(cls) and registered_form(cls) for cls in classes_in(annotation)):
        with suppress(Exception):  # msgspec and pydantic would read it by its fields, and still may.
            return (
                _instance(annotation, value) if isinstance(annotation, type) else _by_parts(value, annotation)
            )
    if any(is_pydantic(cls) for cls in classes_in(annotation)):
        return sys.modules["pydantic"].TypeAdapter(annotation).validate_python(value)
    text_keys = isinstance(value, dict) and all(isinstance(key, str) for key in value)
    try:
        return msgspec.convert(value, annotation, dec_hook=_instance, str_keys=text_keys)
    except msgspec.ValidationError as error:
        if "FakeDate" not in str(error):
            raise
        return msgspec.convert(_with_real_dates(value), annotation, dec_hook=_instance, str_keys=text_keys)
    except TypeError:
        # msgspec does not support some annotations, such as a union of two classes.
        return _by_parts(value, annotation)


def _with_real_dates(value: Any) -> Any:
    if (cls := type(value)) in (dict, list, tuple, set, frozenset):
        return cls(map(_with_real_dates, value.items() if cls is dict else value))
    return value if real_class(cls) is cls else real_class(cls)(*value.__reduce_ex__(4)[1])


def _instance(cls: type, value: object) -> object:
    cls = typing.get_origin(cls) or cls
    if isinstance(value, cls):
        return value
    if (real := real_class(cls)) is not cls:
        return msgspec.convert(value, real)
    if (form := form_of(cls)) and (build := form.parse or form.decode):
        return build(cls, convert(value, _taken_by(build)))
    if is_pydantic(cls):
        return getattr(cls, "model_validate")(value)  # noqa: B009 - untyped without pydantic
    cure = "" if is_storable(cls) or cls.__module__ == "builtins" else f"; to build it from JSON, {REGISTER}"
    raise ValueError(f"expected {type_name(cls)}, got {type_name(type(value))}{cure}")


def _taken_by(decode: Callable[..., Any]) -> Any:
    """Return the type that a ``decode=`` declares for its value, so that "1.10" can become a Decimal."""
    try:
        parameters = inspect.signature(decode, eval_str=True).parameters.values()
        return [one.annotation for one in parameters if one.default is one.empty][-1]
    except Exception:  # A builtin has no signature, and an annotation may not resolve.
        return Any


def _by_parts(value: Any, annotation: Any) -> Any:
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _convert(value, parts[0])
    if origin in (typing.Union, types.UnionType):
        return _first_fit(value, parts)
    if origin in (list, set, frozenset) and isinstance(value, (list, tuple, set, frozenset)):
        return origin(_convert(item, parts[0]) for item in value)
    if origin is dict and isinstance(value, dict):
        return {_convert(key, parts[0]): _convert(item, parts[1]) for key, item in value.items()}
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return _enum_member(annotation, value)
    raise TypeError("conversion to the declared type is not supported; give a value of that type itself")


def _enum_member(cls: type[Enum], value: Any) -> Enum:
    named = cls.__members__.get(value) if isinstance(value, str) else None
    return named if named is not None else cls(value)


def _first_fit(value: object, arms: tuple[Any, ...]) -> Any:
    if any(type(value) is arm for arm in arms):
        return value
    failures = []
    for arm in arms:
        try:
            return _convert(value, arm)
        except Exception as error:
            failures.append(str(error))
    raise ValueError("; ".join(failures))


# --- Preserving entered digits ------------------------------------------------------------------------------
# The command that stores a number chooses its type, and workers never do. Workers of different builds must
# replay a stored value identically, because an effect key may contain the value.


def as_floats(value: Any) -> Any:
    """Replace each digit-preserving float in the value with an ordinary float."""
    return numbers_like(value, value)


def numbers_like(value: Any, model: Any = None) -> Any:
    """Convert each number in ``value`` to the type (Decimal or float) at the same position in ``model``.

    A number with no counterpart in ``model`` becomes a float, or a Decimal if a float would round it.
    """
    return _like(value, model, same=False) if has_digits(value) else value


def convert_written(value: Any, annotation: Any) -> Any:
    """Convert like ``convert``, but preserve the original digits of each number that becomes a Decimal."""
    converted = convert(as_floats(value), annotation)
    # The first conversion reveals which numbers are Decimals, even inside unions, aliases and generics.
    return convert(_like(value, converted, same=True), annotation) if has_digits(value) else converted


def has_digits(value: Any) -> bool:
    """Whether the value contains a float that has kept its original JSON digits."""
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        if any(type(part) is Written for part in level):
            return True
        # Deduplicate by id, because a caller's value may contain itself.
        nested = {id(part): part for part in level if type(part) in (list, dict)}.values()
        if not nested:
            break
        level = [inner for part in nested for inner in (part.values() if type(part) is dict else part)]
    return False


def _like(value: Any, model: Any, depth: int = MAX_DEPTH, *, same: bool) -> Any:
    """Match number types to ``model``. ``same`` means that ``model`` was converted from ``value``.

    With ``same``, a number that differs in ``model`` was changed by a validator.
    """
    if getattr(model, "__pydantic_root_model__", False):
        model = model.root
    if type(value) is Written:
        return _number(value, model, same=same)
    if type(value) is list and depth:
        items = cycle(
            model if isinstance(model, list | tuple | set | frozenset | deque) and model else [None]
        )
        in_order = same and not isinstance(model, set | frozenset)
        return [_like(part, next(items), depth - 1, same=in_order) for part in value]
    if type(value) is dict and depth:
        members = _members(value, model)
        return {key: _like(part, members.get(key), depth - 1, same=same) for key, part in value.items()}
    return value


def _number(value: Written, model: Any, *, same: bool) -> float | Decimal:
    number = float(value)
    with suppress(ArithmeticError):  # The exponent may be out of range for a Decimal.
        exact = Decimal(value.text)
        if isinstance(model, Decimal) and (not same or float(model) == number):
            return exact
        # Some programs print every float with 17 digits.
        if (
            model is None
            and exact.is_finite()
            and exact not in map(Decimal, (repr(number), f"{number:.17g}"))
        ):
            return exact
    return number


def _members(value: dict[str, Any], model: Any) -> Mapping[str, Any]:
    """Map each key of a JSON object to the corresponding value in ``model``."""
    if isinstance(model, dict):  # The dict's keys may have been converted too.
        texts = all(type(key) is str for key in model)
        return model if texts else dict(zip(value, model.values(), strict=False))
    if isinstance(model, msgspec.Struct):
        names = {field.encode_name: field.name for field in msgspec.structs.fields(model)}
    else:
        fields = getattr(type(model), "model_fields", {})
        names = {str(field.validation_alias): name for name, field in fields.items()}
    return {key: getattr(model, names.get(key, key), None) for key in value}


# --- Untagged JSON ------------------------------------------------------------------------------------------
# In this form, a dataclass equals the matching JSON object from a webhook. The receiving task declares the
# type that it expects, and ``convert`` builds that type.


def plain(value: object, what: str) -> Any:
    """Convert ``value`` to JSON values in deterministic order. An EncodingError is prefixed with ``what``."""
    try:
        with suppress(BadValueError):  # Check only for repeated parts, which ``to_builtins`` would expand.
            Tagger(canonical=True).tag(value)
        # Keep an entered number that a float would round as a Decimal. A float field would refuse a string.
        value, kept = (numbers_like(value), (Decimal,)) if has_digits(value) else (value, None)
        return msgspec.to_builtins(
            value, order="deterministic", str_keys=True, enc_hook=_dumped, builtin_types=kept
        )
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise EncodingError(
            f"{what} can't be sent: {error}; send JSON values, dataclasses or models",
            path=what,
            type_name=type_name(type(value)),
        ) from error


def _dumped(value: Any) -> Any:
    """Convert an object that has a pydantic-style ``model_dump`` method, or a form, to JSON values."""
    dump = getattr(value, "model_dump", None)
    if (dumped := content_of(value) if dump is None else dump(mode="json")) is NotImplemented:
        raise TypeError(f"a {type_name(type(value))} can't be converted to JSON")
    return dumped
