"""Identifies operations by their bound arguments, keys, fingerprints and ids.

Keys are text for people and for the destination. Fingerprints distinguish calls by the arguments that a key
omits. This package never reads or writes the journal. A call is refused unless its key, fingerprints and
operation id are the same in every process and for every hash seed.
"""

from effectlog._base.validation import check_name
from effectlog._core.keys.identity import (
    SEALED_BY,
    Binder,
    OtherSecretError,
    Seals,
    differing,
    fingerprints,
    is_same_function,
    new_run_id,
    operation_id,
    seals_of,
    shown,
    signature_of,
)
from effectlog._core.keys.template import MAX_KEY_LENGTH, KeyTemplate

__all__ = [
    "MAX_KEY_LENGTH",
    "SEALED_BY",
    "Binder",
    "KeyTemplate",
    "OtherSecretError",
    "Seals",
    "check_name",
    "differing",
    "fingerprints",
    "is_same_function",
    "new_run_id",
    "operation_id",
    "seals_of",
    "shown",
    "signature_of",
]
