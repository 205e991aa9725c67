"""What a form sent: its fields as text. Read only once the visitor is known to be allowed to send it."""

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
"""Bytes that a form with a result may take: one of the default limit, written as percent signs and digits."""
_LARGEST = 64 * 1024
_MOST_FIELDS = 20


async def fields(request: Request, *, largest: int = _LARGEST) -> dict[str, str]:
    """The fields of a posted form. Raises HTTPException 413 for one that is larger than any of ours."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > largest:
            raise HTTPException(413, "This form is larger than any that this page sends. Nothing was done.")
    parse = partial(parse_qsl, keep_blank_values=True, max_num_fields=_MOST_FIELDS)
    try:
        # In a thread: a value of 4 MB takes a second, and the application has other requests.
        found = dict(await asyncio.to_thread(parse, body.decode("utf-8", "replace")))
    except ValueError:
        raise HTTPException(
            413, "This form has more fields than any that this page sends. Nothing was done."
        ) from None
    if not all(map(is_storable, found.values())):
        raise HTTPException(422, "This form has a NUL, which no database stores. Nothing was done.")
    return found


def number(form: Mapping[str, str], name: str, otherwise: float | None = None) -> float:
    """A number that the page wrote into its form. Raises HTTPException 422 where it isn't there."""
    try:
        found = float(form[name]) if name in form or otherwise is None else otherwise
        if isfinite(found):
            return found
    except (KeyError, ValueError):
        pass
    raise HTTPException(
        422, f"The field {name!r} of this form is missing or damaged. Nothing was done: open its page again."
    )


def digest(*texts: str) -> str:
    """What forms and links carry in place of a stored text: browsers change its line ends."""
    return blake2b(json.dumps(texts).encode(), digest_size=16).hexdigest()


def agreed(form: Mapping[str, str], text: str) -> bool:
    """Whether the box beside this text was ticked. Pages of earlier builds sent the text itself."""
    return form.get("sure") in (digest(text), text)


class FormError(ValueError):
    """What somebody typed can't be taken: it is said on the form, which keeps it."""


def json_value(text: str) -> Any:
    """The JSON value that somebody typed. Raises FormError."""
    if not text.strip():
        raise FormError("Type the answer, or null if it returned nothing: the run goes on with it.")
    try:
        value = read_json(text, "The answer", finite=True, advice='. A text needs quotes, as in "ch_123"')
    except ConfigurationError as error:
        raise FormError(f"{error}.") from error
    if value == json.loads(Kind.TEXT.example):
        raise FormError("Type the answer in the place of the three dots.")
    return value
