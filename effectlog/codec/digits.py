"""Preserves the digits of user-entered JSON numbers until they become floats or Decimals.

The command that stores a number chooses its type, and workers never do. Workers of different builds must
replay a stored value identically, because an effect key may contain the value.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from decimal import Decimal
from itertools import cycle
from typing import TYPE_CHECKING, Any

import msgspec

from effectlog.codec.convert import convert
from effectlog.codec.encode import MAX_DEPTH

if TYPE_CHECKING:
    from collections.abc import Mapping


class _Written(float):
    """A float that keeps its source text, for numbers such as ``19.90`` whose digits a float would lose."""

    text: str


def written(text: str) -> float:
    """Parse a JSON number into a float that keeps its original digits."""
    if repr(float(text)) == text:
        return float(text)
    number = _Written(text)
    number.text = text
    return number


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
        if any(type(part) is _Written for part in level):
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
    if type(value) is _Written:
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


def _number(value: _Written, model: Any, *, same: bool) -> float | Decimal:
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
