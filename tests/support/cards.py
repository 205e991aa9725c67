"""Tasks with ``ignore=`` that charge the cards of ``providers.py``."""

from __future__ import annotations

import uuid
from typing import Any

from effectlog import effect
from support.providers import current, task

Declined = PermissionError


def declines(*cards: str) -> None:
    for card in cards:
        current.errors[card] = [Declined(card) for _ in range(9)]


def times_out(card: str, *then: Exception) -> None:
    current.errors[card] = [TimeoutError(card), *then]


def charging(**options: Any) -> Any:
    """Return an effect that has one key for all cards."""

    @effect(
        key="charge", name=uuid.uuid4().hex, not_applied=ConnectionRefusedError, final=Declined, **options
    )
    async def charge(card: str) -> str:
        return current.request(card)

    return charge


def lending(function: Any, ignore: Any = "card", key: str = "order", **options: Any) -> Any:
    return task(function, "caller", key=key, ignore=ignore, **options)
