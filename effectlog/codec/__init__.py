"""Converts values to stored bytes and back without loss.

The stored format is ASCII-only JSON. Ordinary strings, 64-bit integers, finite floats, booleans, None, lists
and dicts with string keys are written as plain JSON. Any other value becomes an object whose first member,
``"!"``, names its type (see json_codec). Invariant: either ``decode(encode(value))`` has the same types and
content as ``value``, or ``encode`` raises ``EncodingError``. Only a form (see forms) may leave something
out. Decoding never unpickles, imports only from a fixed list of libraries, and a stored name can't
make it run arbitrary code.
"""

from effectlog.codec.classes import register
from effectlog.codec.convert import convert, declared, misfit, return_annotation
from effectlog.codec.forms import for_first_caller, form_of
from effectlog.codec.json_codec import Codec, JsonCodec, StoredValue, decode_to_show, encode_as, fingerprint

__all__ = [
    "Codec",
    "JsonCodec",
    "StoredValue",
    "convert",
    "declared",
    "decode_to_show",
    "encode_as",
    "fingerprint",
    "for_first_caller",
    "form_of",
    "misfit",
    "register",
    "return_annotation",
]
