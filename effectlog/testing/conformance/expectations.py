"""Provides the assertions that conformance checks use."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from effectlog.store.commands import Refused

if TYPE_CHECKING:
    from effectlog.store.commands import Outcome, Refusal

T = TypeVar("T")


class GuaranteeBroken(AssertionError):
    """The store violated the guarantee being checked."""


def expect(condition: object, otherwise: str) -> None:
    if not condition:
        raise GuaranteeBroken(otherwise)


def equal(actual: object, wanted: object, what: str) -> None:
    if actual != wanted:
        raise GuaranteeBroken(f"{what}: expected {wanted!r}, got {actual!r}")


def expect_refused(outcome: Outcome, *reasons: Refusal) -> Refused:
    """Raise GuaranteeBroken unless the command was refused, for one of ``reasons`` if any are given."""
    if not isinstance(outcome, Refused):
        raise GuaranteeBroken(f"the command was accepted ({type(outcome).__name__}); expected a refusal")
    if reasons and outcome.reason not in reasons:
        wanted = " or ".join(f"'{reason}'" for reason in reasons)
        raise GuaranteeBroken(f"the command was refused as '{outcome.reason}'; expected {wanted}")
    return outcome


def accepted(outcome: Outcome, kind: type[T]) -> T:
    """Return the outcome if it is an instance of ``kind``; otherwise raise GuaranteeBroken."""
    if not isinstance(outcome, kind):
        raise GuaranteeBroken(f"expected a {kind.__name__}, got {outcome!r}")
    return outcome
