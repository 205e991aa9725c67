"""Detects that an attempt was locked out of the store by its own body's open transaction.

The check runs after the body has ended, which also ends the body's transaction. If the store is writable
again, the body held the lock. If the store is still locked, other code holds the lock.
"""

from __future__ import annotations

import gc
import traceback
from typing import TYPE_CHECKING, TypeGuard

from effectlog.errors import StoreError, StoreTrouble

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog.attempt.attempt import Attempt


def shut_out_by(attempt: Attempt, left: Sequence[BaseException]) -> StoreError | None:
    """Return the error of a call blocked by a transaction in this process. ``left``: the body's errors."""
    return attempt.shut_out or next(filter(_is_shut_out, left), None)


def _is_shut_out(error: BaseException) -> TypeGuard[StoreError]:
    return isinstance(error, StoreError) and error.reason is StoreTrouble.LOCKED_HERE


def lock_ends_with_body(attempt: Attempt, errors: Sequence[BaseException]) -> bool:
    """Free any connection that the body left open. Return whether the store is writable again."""
    for error in errors:
        traceback.clear_frames(error.__traceback__)  # The frames keep the body's connection alive.
    transactions = attempt.engine.own_transactions
    if transactions.still_open():
        gc.collect()
    if not transactions.still_open():
        return True
    attempt.engine.shut_out_next()
    return False
