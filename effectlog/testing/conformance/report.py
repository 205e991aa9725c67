"""Holds the results of a store check, by guarantee name."""

from __future__ import annotations

from dataclasses import dataclass, field


class StoreNotConformant(AssertionError):
    """The store fails at least one guarantee that effectlog relies on. The message lists every failure."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A guarantee that the store failed, and the reason for the failure."""

    name: str
    reason: str


@dataclass(slots=True)
class Report:
    """The names of the guarantees that passed, failed or were skipped, with reasons for the last two."""

    store: str
    passed: list[str] = field(default_factory=list)
    failed: list[Failure] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether no guarantee failed."""
        return not self.failed

    def raise_if_failed(self) -> None:
        """Raise StoreNotConformant, listing each failed guarantee, if any guarantee failed."""
        if self.failed:
            raise StoreNotConformant(str(self))

    def __str__(self) -> str:
        head = f"{self.store}: {len(self.passed)} guarantees given, {len(self.failed)} missing"
        lines = [f"  missing: {failure.name}\n    {failure.reason}" for failure in self.failed]
        return "\n".join([head, *lines])
