"""Seals (rehashes) stored fingerprints, so that equal values look different in different runs.

Sealing with only the run id still lets a reader of the database brute-force short values. Adding a secret
prevents that. A row names its seal under the key ``""``, which can't be a parameter name. Older rows lack
that key and hold unsealed fingerprints. New fingerprints are always converted to the row's form before they
are compared.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from effectlog.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

SEALED_BY = ""
_RUN = "run"
_BYTES = 12
_WHOLE = 32


class OtherSecretError(ConfigurationError):
    """A row's fingerprints can't be compared, because this log lacks the secret that sealed them."""


class Seals:
    """Seals new fingerprints with the first secret, if any. Compares rows sealed with any of the secrets."""

    def __init__(self, *secrets: bytes) -> None:
        keyed = [(f"secret {_hash(secret, b'name').hexdigest()[:8]}", _hash(secret)) for secret in secrets]
        self._hashes = {_RUN: blake2b(digest_size=_BYTES), **dict(keyed)}
        whole = [(name, _hash(secret, size=_WHOLE)) for (name, _), secret in zip(keyed, secrets, strict=True)]
        self._whole = {_RUN: blake2b(digest_size=_WHOLE), **dict(whole)}
        self._name = keyed[0][0] if keyed else _RUN

    def seal(self, prints: Mapping[str, str], run_id: str) -> dict[str, str]:
        """Return a call's fingerprints, sealed for a new row of this run."""
        return self._sealed(self._name, prints, run_id) if prints else {}

    def like(self, stored: Mapping[str, str], prints: Mapping[str, str], run_id: str) -> dict[str, str]:
        """Seal ``prints`` the same way as ``stored``. Raise OtherSecretError if that secret is missing."""
        name = stored.get(SEALED_BY)
        if name is None:
            return dict(prints)
        if name not in self._hashes:
            raise _other_secret(name, run_id)
        return self._sealed(name, prints, run_id)

    def whole(
        self, stored: Mapping[str, str] | None, prints: Mapping[str, str], run_id: str
    ) -> dict[str, str]:
        """Seal full-length fingerprints for an approval question, the same way as ``stored`` if given.

        Raises OtherSecretError if the secret that sealed ``stored`` is missing.
        """
        name = self._name if stored is None else stored.get(SEALED_BY, _RUN)
        if name not in self._whole:
            raise _other_secret(name, run_id)
        return self._sealed(name, prints, run_id, whole=True)

    def _sealed(
        self, name: str, prints: Mapping[str, str], run_id: str, *, whole: bool = False
    ) -> dict[str, str]:
        of_run = (self._whole if whole else self._hashes)[name].copy()
        of_run.update(run_id.encode())
        sealed = {SEALED_BY: name}
        for parameter, bare in prints.items():
            mixed = of_run.copy()
            mixed.update(f"\0{parameter}\0{bare}".encode())
            sealed[parameter] = mixed.hexdigest()
        return sealed


def _other_secret(name: str, run_id: str) -> OtherSecretError:
    return OtherSecretError(
        f"the arguments of run {run_id} were fingerprinted with another secret ({name}), so they can't be "
        "compared with this call's. Open the log with that fingerprint_secret=, or with a tuple of the new "
        "secret and the old one",
        run_id=run_id,
    )


def shown(prints: Mapping[str, str]) -> dict[str, str]:
    """Return a row's fingerprints for display, without the name of the seal."""
    return {parameter: value for parameter, value in prints.items() if parameter != SEALED_BY}


def seals_of(given: Any) -> Seals:
    """Build seals from ``fingerprint_secret=`` (one secret, several or None), or raise ConfigurationError."""
    return Seals(*_secrets(given))


def _secrets(given: Any) -> Iterator[bytes]:
    for secret in given if isinstance(given, tuple | list) else () if given is None else (given,):
        if not isinstance(secret, str | bytes) or not secret:
            raise ConfigurationError(
                "EffectLog(fingerprint_secret=…): give text or bytes, such as secrets.token_hex(32), or a "
                f"tuple of them, not an empty one or a {type(secret).__qualname__}"
            )
        yield secret.encode() if isinstance(secret, str) else secret


def _hash(secret: bytes, message: bytes = b"", size: int = _BYTES) -> Any:
    key = blake2b(secret, digest_size=32).digest()  # A secret may exceed BLAKE2b's 64-byte key limit.
    return blake2b(message, key=key, digest_size=size)
