"""Values in the plain form that any program can send: JSON without tags of classes.

A dataclass and the JSON object that a webhook has in its place are the same value here. Whoever waits for it
declares what it is, and ``convert`` makes that of it.
"""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING, Any

import msgspec

from effectlog.codec.digits import has_digits, numbers_like
from effectlog.codec.refusal import type_name
from effectlog.errors import EncodingError

if TYPE_CHECKING:
    from collections.abc import Mapping


def plain(value: object, what: str) -> Any:
    """``value`` as JSON values, in one order. Raises EncodingError, beginning with ``what``."""
    try:
        # A typed number that a float would round stays a number, which a declared float takes as well.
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


def _dumped(value: Any) -> Mapping[str, Any]:
    """A model of a library that says itself what it is as plain values, as pydantic's do."""
    dump = getattr(value, "model_dump", None)
    if dump is None:
        raise TypeError(f"a {type_name(type(value))} has no plain form")
    dumped: Mapping[str, Any] = dump(mode="json")
    return dumped
