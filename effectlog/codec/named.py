"""Finds the codec that ``--codec`` or ``EFFECTLOG_CODEC`` names, and notices a missing one."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from types import FunctionType
from typing import Any, cast

from effectlog.codec.json_codec import Codec, JsonCodec
from effectlog.errors import CodecUnavailable, ConfigurationError, DecodingError

NAME_IT = "name the application's codec with --codec MODULE:NAME or EFFECTLOG_CODEC"
OTHER_CODEC = f"not in the built-in format, and perhaps encrypted; {NAME_IT}"
_NONCE_AND_TAG = 28


def check_codec(args: bytes, codec: Codec) -> None:
    """Raise if a cipher seems to have written a run's arguments. Less than its nonce and tag is damage."""
    if type(codec) is JsonCodec and not args.startswith(b'{"') and len(args) >= _NONCE_AND_TAG:
        try:
            codec.decode(args)
        except DecodingError as error:
            if error.damaged:
                raise CodecUnavailable(f"the arguments are {OTHER_CODEC}") from None


def named_codec(address: str | None, load: Callable[[str], Any] = import_module) -> Codec:
    """Return the codec at ``MODULE:NAME``, or the built-in one. NAME may also be a class or a function."""
    if not address:
        return JsonCodec()
    module, _, name = address.strip().partition(":")
    if not (module and name):  # The text isn't quoted, because it may be a key in the wrong variable.
        raise ConfigurationError("--codec and EFFECTLOG_CODEC take MODULE:NAME, as in shop.vault:codec")
    found = getattr(load(module), name, None)
    if isinstance(found, type) or type(found) is FunctionType:  # isinstance() would also match an effect.
        found = found()
    if not (hasattr(found, "encode") and hasattr(found, "decode")):
        raise ConfigurationError(
            f"{address} is not a codec; name an object with encode and decode, or a function that returns one"
        )
    return cast("Codec", found)
