"""Computes argument fingerprints, operation ids and run ids.

Fingerprints and operation ids are the same in every process and for every hash seed. An operation id that
changed after a restart would cause a duplicate effect.
"""

from __future__ import annotations

import os
import time
from hashlib import sha1
from typing import TYPE_CHECKING, Any
from uuid import UUID

from effectlog.codec import fingerprint
from effectlog.errors import EncodingError

if TYPE_CHECKING:
    from collections.abc import Mapping

# Changing the namespace would give every stored operation a new id and cause duplicate effects.
_NAMESPACE = UUID("3c5f0d3e-7d0b-5b8e-9a53-6d1f5b7c2e90").bytes
# Copying this hash object for each id is twice as fast as creating a new one.
_hash = sha1(_NAMESPACE, usedforsecurity=False)
_VARIANT = {digit: "89ab"[int(digit, 16) & 3] for digit in "0123456789abcdef"}


def fingerprints(
    arguments: Mapping[str, Any], ignore: frozenset[str], *, owner: str, whole: bool = False
) -> dict[str, str]:
    """Return a fingerprint for each argument not in ``ignore``. ``owner`` names the function in errors.

    ``whole`` selects full-length fingerprints, which approvals use. A value that can't be fingerprinted
    raises ``EncodingError``, which names the function, parameter and type and suggests ``ignore=``.
    """
    prints: dict[str, str] = {}
    for name, value in arguments.items():
        if name in ignore:
            continue
        try:
            prints[name] = fingerprint(value, root=name, whole=whole)
        except EncodingError as error:
            raise EncodingError(
                f"{owner}: its argument {name!r} can't be fingerprinted: {error}. If it doesn't belong to "
                f"the operation, declare ignore=({name!r},)",
                **(vars(error) | {"function": owner, "parameter": name}),
            ) from None
    return prints


def differing(stored: Mapping[str, str], given: Mapping[str, str], defaults: Mapping[str, str]) -> list[str]:
    """Return the parameters whose fingerprints differ. A missing parameter counts as having its default."""
    names = dict.fromkeys((*given, *stored))
    return [
        name for name in names if stored.get(name, defaults.get(name)) != given.get(name, defaults.get(name))
    ]


def is_same_function(stored: str, given: str) -> bool:
    """Whether two names may refer to the same function, once run as a script and once imported."""
    for one, other in ((stored, given), (given, stored)):
        if one == other or (one.startswith("__main__.") and other.endswith(one.removeprefix("__main__"))):
            return True
        if "." in one and other.endswith(f".{one}"):
            return True
    return False


def operation_id(run_id: str, key: str, generation: int = 0) -> str:
    """Return an operation's stable 36-character id, which is sent as the destination's idempotency key.

    The id depends only on the run, key and generation, so it is the same in every attempt and worker.
    """
    name = f"{len(run_id)}:{run_id}{len(key)}:{key}{generation}"
    mixed = _hash.copy()
    mixed.update(name.encode())
    hexa = mixed.hexdigest()
    # Formatted by hand, because ``str(uuid5(...))`` gives the same result but is ten times slower.
    return f"{hexa[:8]}-{hexa[8:12]}-5{hexa[13:16]}-{_VARIANT[hexa[16]]}{hexa[17:20]}-{hexa[20:32]}"


def new_run_id() -> str:
    """Return a new 36-character UUIDv7 (RFC 9562). Ids sort by creation time, to a quarter microsecond."""
    milliseconds, rest = divmod(time.time_ns(), 1_000_000)
    fraction = (rest << 12) // 1_000_000
    random = int.from_bytes(os.urandom(8)) & (2**62 - 1) | 2 << 62
    digits = f"{milliseconds & (2**48 - 1):012x}7{fraction:03x}{random:016x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
