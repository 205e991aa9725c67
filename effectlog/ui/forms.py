"""Parses posted forms; callers must authorize the visitor before reading a form."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from hashlib import blake2b
from math import isfinite
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl

from starlette.exceptions import HTTPException

from effectlog.errors import ConfigurationError
from effectlog.inputs.json_text import read_json
from effectlog.runs.decisions.expected_answers import Kind
from effectlog.validation import is_storable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request

WITH_A_VALUE = 4 * 1024 * 1024
"""Maximum bytes in a form with a result. Fits a percent-encoded value of the default maximum size."""
_LARGEST = 64 * 1024
_MOST_FIELDS = 20


async def fields(request: Request, *, largest: int = _LARGEST) -> dict[str, str]:
    """Return the fields of a posted form. Raise HTTPException 413 if the form is too large."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > largest:
            raise HTTPException(413, "The submitted form is too large. Nothing was done.")
    parse = partial(parse_qsl, keep_blank_values=True, max_num_fields=_MOST_FIELDS)
    try:
        # Parse in a thread: a 4 MB value takes a second, which would block the application's other requests.
        found = dict(await asyncio.to_thread(parse, body.decode("utf-8", "replace")))
    except ValueError:
        raise HTTPException(413, "The submitted form has too many fields. Nothing was done.") from None
    if not all(map(is_storable, found.values())):
        raise HTTPException(422, "This form has a NUL character, which can't be stored. Nothing was done.")
    return found


def number(form: Mapping[str, str], name: str, otherwise: float | None = None) -> float:
    """Return the number in a hidden form field. Raise HTTPException 422 if it is missing or invalid."""
    try:
        found = float(form[name]) if name in form or otherwise is None else otherwise
        if isfinite(found):
            return found
    except (KeyError, ValueError):
        pass
    raise HTTPException(
        422, f"The field {name!r} of this form is missing or damaged. Nothing was done. Reload the form."
    )


def digest(*texts: str) -> str:
    """Return a hash for forms and links to use instead of stored text, whose line endings browsers alter."""
    return blake2b(json.dumps(texts).encode(), digest_size=16).hexdigest()


def agreed(form: Mapping[str, str], text: str) -> bool:
    """Whether the confirmation box for this text was ticked. Older builds post the text, not its hash."""
    return form.get("sure") in (digest(text), text)


class FormError(ValueError):
    """Invalid user input. The form is shown again with the error message and the entered values."""


def json_value(text: str) -> Any:
    """Parse the JSON value that the user entered, or raise FormError."""
    if not text.strip():
        raise FormError("Enter the effect's result, or null if it returned nothing. The run will use it.")
    try:
        value = read_json(text, "The result", finite=True, advice='. A text needs quotes, as in "ch_123"')
    except ConfigurationError as error:
        raise FormError(f"{error}.") from error
    if value == json.loads(Kind.TEXT.example):
        raise FormError("Enter the real result in the place of the three dots.")
    return value
