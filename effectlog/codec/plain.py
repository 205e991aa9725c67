"""Converts values to untagged JSON, which any program can send.

In this form, a dataclass equals the matching JSON object from a webhook. The receiving task declares the type
that it expects, and ``convert`` builds that type.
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
    """Convert ``value`` to JSON values in deterministic order. An EncodingError is prefixed with ``what``."""
    try:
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


def _dumped(value: Any) -> Mapping[str, Any]:
    """Convert an object that has a pydantic-style ``model_dump`` method to JSON values."""
    dump = getattr(value, "model_dump", None)
    if dump is None:
        raise TypeError(f"a {type_name(type(value))} can't be converted to JSON")
    dumped: Mapping[str, Any] = dump(mode="json")
    return dumped
