"""Encode and decode the pagination cursors for lists of doubts and questions."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from effectlog.errors import ConfigurationError

if TYPE_CHECKING:
    from effectlog.store.rows import Place


def encode_cursor(place: Place) -> str:
    since, run_id, key = place
    return f"{since!r} {run_id} {key}"


def decode_cursor(text: str | None, action: str) -> Place | None:
    """Parse a cursor that a caller passed to ``action``. Raises ConfigurationError if it is invalid."""
    if text is None:
        return None
    with suppress(ValueError, AttributeError):
        since, run_id, key = text.split(" ", 2)
        return float(since), run_id, key
    raise ConfigurationError(f"{action}(after={text!r}): give the place of one that was listed")
