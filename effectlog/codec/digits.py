"""Numbers in typed JSON keep their digits until a declaration says whether they are floats or Decimals.

A command often has no declaration at hand. It then stores the number as it was typed, which is plain JSON to
every build, and the worker converts it.
"""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any

import msgspec

from effectlog.codec.convert import convert
from effectlog.codec.encode import MAX_DEPTH, to_ascii
from effectlog.codec.json_codec import is_plain_json
from effectlog.errors import DecodingError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from effectlog.codec.json_codec import Codec


class _Written(float):
    """A number of which the float alone loses digits, such as ``19.90``."""

    text: str


def written(text: str) -> float:
    """The JSON number as a float that remembers its digits."""
    if repr(float(text)) == text:
        return float(text)
    number = _Written(text)
    number.text = text
    return number


def as_floats(value: Any) -> Any:
    """The value with ordinary floats, which any codec can store."""
    return _like(value, None) if _has_digits(value) else value


def convert_written(value: Any, annotation: Any) -> Any:
    """As ``convert``; a number that becomes a Decimal keeps its digits."""
    if not _has_digits(value):
        return convert(value, annotation)
    # The first result shows where the Decimals are, through any union, alias or generic class.
    converted = convert(_like(value, None), annotation)
    with suppress(DecodingError, ArithmeticError):  # A validator may make its Decimal of a float alone.
        return convert(_like(value, converted), annotation)
    return converted


def encode_digits(codec: Codec, data: bytes, value: Any) -> bytes:
    """``data``, which encodes ``as_floats(value)``, with the numbers as they were typed."""
    return _json(value).encode() if _has_digits(value) and is_plain_json(codec, data) else data


def decode_digits(codec: Codec, data: bytes, value: Any) -> Any:
    """``value``, which was decoded from ``data``, with the digits that are stored there."""
    return _read(data) if is_plain_json(codec, data) else value


_read = msgspec.json.Decoder(float_hook=written).decode


def _has_digits(value: Any) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        if any(type(part) is _Written for part in level):
            return True
        # By id: what a program gives may contain itself.
        nested = {id(part): part for part in level if type(part) in (list, dict)}.values()
        if not nested:
            break
        level = [inner for part in nested for inner in (part.values() if type(part) is dict else part)]
    return False


def _like(value: Any, model: Any, depth: int = MAX_DEPTH) -> Any:
    """The value with a Decimal wherever ``model`` has one, and floats elsewhere."""
    if getattr(model, "__pydantic_root_model__", False):
        model = model.root
    if type(value) is _Written:
        return Decimal(value.text) if isinstance(model, Decimal) else float(value)
    if type(value) is list and depth:
        items = chain(model if isinstance(model, list | tuple | set | frozenset) else (), repeat(None))
        return [_like(part, next(items), depth - 1) for part in value]
    if type(value) is dict and depth:
        members = _members(value, model)
        return {key: _like(part, members.get(key), depth - 1) for key, part in value.items()}
    return value


def _members(value: dict[str, Any], model: Any) -> Mapping[str, Any]:
    """What became of each member of a JSON object."""
    if isinstance(model, dict):  # Its keys may have been converted too.
        return model if model.keys() <= value.keys() else dict(zip(value, model.values(), strict=False))
    if isinstance(model, msgspec.Struct):
        names = {field.encode_name: field.name for field in msgspec.structs.fields(model)}
    else:
        fields = getattr(type(model), "model_fields", {})
        names = {str(field.validation_alias): name for name, field in fields.items()}
    return {key: getattr(model, names.get(key, key), None) for key in value}


def _json(value: Any) -> str:
    if type(value) is list:
        return f"[{','.join(map(_json, value))}]"
    if type(value) is dict:
        return "{" + ",".join(f"{to_ascii(key)}:{_json(part)}" for key, part in value.items()) + "}"
    return value.text if type(value) is _Written else to_ascii(value)
