"""Defines the codec protocol, the built-in JSON codec and argument fingerprints.

msgspec reads and writes the JSON because it is several times faster than the standard library here. Values
with non-ASCII text are written by the standard library, which can escape such text.
"""

from __future__ import annotations

from hashlib import blake2b
from json.encoder import encode_basestring_ascii
from typing import Any, Protocol

import msgspec

from effectlog.codec.decode import Untagger
from effectlog.codec.encode import LARGEST, SMALLEST, Tagger, to_ascii, to_sorted_ascii
from effectlog.codec.refusal import RefusalError, type_name
from effectlog.errors import DecodingError, EncodingError

_FINGERPRINT_BYTES = 12
_hash = blake2b(digest_size=_FINGERPRINT_BYTES)
_whole_hash = blake2b(digest_size=32)
_TAG_BYTES = b'{"!":'  # Always a tag, because these quotes would be escaped inside a string.

_write = msgspec.json.Encoder().encode
_read = msgspec.json.Decoder().decode
_stored = Tagger(canonical=False)
_canonical = Tagger(canonical=True)


class Codec(Protocol):
    """Converts arguments and results to bytes and back. Pass a custom codec as ``EffectLog(codec=...)``.

    ``decode(encode(value))`` must return an equal value of the same types, in any process that runs the same
    code. Rows written by earlier releases of the codec must stay readable.
    """

    def encode(self, value: object) -> bytes:
        """Return the bytes to store. Raise ``EncodingError`` if decoding would not restore the value."""
        ...

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        """Return the decoded value, or raise ``DecodingError``. ``annotation`` is its declared type."""
        ...


class JsonCodec:
    """The built-in codec: tagged, ASCII-only JSON that never downgrades a type silently."""

    def encode(self, value: object, *, root: str = "result") -> bytes:
        """Encode the value as ASCII JSON. Raise ``EncodingError`` if it contains an unsupported type.

        The error names the path to the unsupported part (starting with ``root``), its type and the remedy.
        """
        try:
            tagged = _stored.tag(value)
            data = _write(tagged)
            return data if data.isascii() else to_ascii(tagged).encode("ascii")
        except Exception as error:
            raise _encoding_error(error, value, root) from None

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        """Decode a stored value. Stored class names are looked up in ``annotation`` first.

        Raises ``DecodingError`` if the bytes are damaged, or if a class can't be found or no longer matches
        the stored data. No other exception is raised.
        """
        try:
            node = _read(data)
            return Untagger(annotation).untag(node) if _TAG_BYTES in data else node
        except RefusalError as refusal:
            raise DecodingError(
                f"a stored {refusal.type_name} can't be rebuilt: {refusal.reason} (at value{refusal.path})",
                path=refusal.path,
                type_name=refusal.type_name,
            ) from None
        except Exception as error:
            raise DecodingError(
                f"stored bytes can't be read as a value and may be damaged: {error}",
                path="",
                type_name="value",
                damaged=True,
            ) from error


def encode_as(codec: Codec, value: object, root: str) -> bytes:
    """Encode ``value``. The built-in codec's error messages refer to the value by the name ``root``."""
    return codec.encode(value, root=root) if type(codec) is JsonCodec else codec.encode(value)


def fingerprint(value: object, *, root: str = "value", whole: bool = False) -> str:
    """Return a hash of 24 hex digits that is the same for equal values, in every process and release.

    Set and dict order, the hash seed and a class's module don't affect the hash. Types do affect it: ``1``,
    ``1.0``, ``True`` and ``"1"`` all differ. With ``whole``, the hash has 64 digits and resists deliberate
    collisions. Raises ``EncodingError`` if the value has no stable encoding.
    """
    try:
        # The fast paths for str and int give the same result as ``Tagger`` in a quarter of the time.
        if type(value) is str and value.isascii():
            canonical = encode_basestring_ascii(value)
        elif type(value) is int and SMALLEST <= value <= LARGEST:
            canonical = str(value)
        else:
            canonical = to_sorted_ascii(_canonical.tag(value))
    except Exception as error:
        raise _encoding_error(error, value, root) from None
    mixed = (_whole_hash if whole else _hash).copy()  # Copying a hasher is twice as fast as creating one.
    mixed.update(canonical.encode("ascii"))
    return mixed.hexdigest()


def _encoding_error(error: Exception, value: object, root: str) -> EncodingError:
    refused = error if isinstance(error, RefusalError) else RefusalError(str(error), type_name(type(value)))
    if isinstance(error, RecursionError):
        refused.reason = "the call stack is too deep to encode it here"
    return EncodingError(
        f"{root}{refused.path} of type {refused.type_name} can't be stored; {refused.reason}",
        path=refused.path,
        type_name=refused.type_name,
    )
