"""Defines a guarantee as a name and a function that checks it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from effectlog.testing.conformance.scratch import Bench


@dataclass(frozen=True, slots=True)
class Guarantee:
    """One requirement on a store. If ``shared``, the check needs two store objects with the same data."""

    name: str
    topic: str
    shared: bool
    check: Callable[[Bench], Awaitable[None]]


class Topic:
    """A group of related guarantees, in definition order."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.guarantees: list[Guarantee] = []

    def guarantee(
        self, name: str, *, shared: bool = False
    ) -> Callable[[Callable[[Bench], Awaitable[None]]], Callable[[Bench], Awaitable[None]]]:
        """Register the decorated function as the check of the guarantee ``name``."""

        def register(check: Callable[[Bench], Awaitable[None]]) -> Callable[[Bench], Awaitable[None]]:
            self.guarantees.append(Guarantee(name, self.name, shared, check))
            return check

        return register
