"""Writes tagged JSON exactly as the standard library's ``json`` does, at msgspec's speed and in pieces.

Stored fingerprints are hashes of that text. msgspec writes the same bytes, except for text outside ASCII and
for floats that need an exponent.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Callable
from json import JSONEncoder
from json.encoder import encode_basestring_ascii
from typing import Any, Literal

import msgspec

PIECE = 3 * 2**16
"""The bytes to write at a time. Base64 can be cut only at a multiple of three."""

_GAP = msgspec.Raw(b"\0")  # JSON escapes this byte everywhere else.
_WIDE = re.compile(rb"\\U(.{8})")


class Apart:
    """A part that msgspec must not write: a float with an exponent, or a long text, bytes or list."""

    __slots__ = ("step", "value")

    def __init__(self, value: Any, step: int = PIECE) -> None:
        self.value, self.step = value, step

    def whole(self) -> Any:
        return b64encode(self.value).decode("ascii") if type(self.value) is bytes else self.value


to_sorted_ascii = JSONEncoder(
    allow_nan=False, separators=(",", ":"), sort_keys=True, default=Apart.whole
).encode
"""The whole text of one part, by which the parts of a set are ordered."""


def write(
    node: Any, out: Callable[[bytes], object], order: Literal["sorted"] | None, *, bare: bool = False
) -> None:
    """Pass the text of ``node`` to ``out``, piece by piece. ``bare`` omits the outer brackets or quotes."""
    later: list[Apart] = []

    def postpone(part: Apart) -> msgspec.Raw:
        later.append(part)
        return _GAP

    if type(node) is str and not node.isascii():
        data = encode_basestring_ascii(node).encode()  # For text alone, that is faster than ``_escaped``.
    else:
        data = msgspec.json.encode(node, enc_hook=postpone, order=order)
    if not data.isascii() or b"\x7f" in data:
        data = _escaped(data)
    if bare:
        data = data[1:-1]
    if not later:
        out(data)
        return
    *before, last = data.split(b"\0")
    for text, part in zip(before, later, strict=True):
        out(text)
        _write_apart(part, out, order)
    out(last)


def _escaped(data: bytes) -> bytes:
    """Let Python escape what is outside ASCII, and change its escapes to JSON's."""
    hidden = data.replace(b"\\\\", b"\1")  # The text's own backslashes begin no escape.
    escaped = hidden.decode().encode("ascii", "backslashreplace")
    escaped = escaped.replace(b"\\x", b"\\u00").replace(b"\x7f", b"\\u007f")
    escaped = _WIDE.sub(lambda wide: encode_basestring_ascii(chr(int(wide[1], 16)))[1:-1].encode(), escaped)
    return escaped.replace(b"\1", b"\\\\")


def _write_apart(part: Apart, out: Callable[[bytes], object], order: Literal["sorted"] | None) -> None:
    value = part.value
    if type(value) is float:
        out(repr(value).encode())
        return
    opening, comma, closing = (b"[", b",", b"]") if type(value) is list else (b'"', b"", b'"')
    for start in range(0, len(value), part.step):
        out(comma if start else opening)
        write(value[start : start + part.step], out, order, bare=True)
    out(closing)
