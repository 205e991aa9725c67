"""The demo's three scenarios and their expected counts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from effectlog.demo import tasks

if TYPE_CHECKING:
    from effectlog.decorators.task import Task


@dataclass(frozen=True, slots=True)
class Counts:
    """The attempts that effectlog recorded, and the requests and effects that the destination recorded."""

    attempts: int
    requests: int
    effects: int


@dataclass(frozen=True, slots=True)
class Part:
    """A demo scenario: the task, the point at which its worker is killed, and the expected counts."""

    order: str
    title: str
    task: Task[..., str, Any]
    path: str
    killed_after: str
    """``accepted`` kills before the response arrives. ``completed`` kills once the result is journaled."""
    promised: Counts
    moral: str


PARTS = (
    Part(
        "order-1",
        "Killed before the answer arrived; no idempotency key",
        tasks.sell,
        "/slow",
        "accepted",
        Counts(attempts=2, requests=2, effects=2),
        "charged twice: to the destination, the resend looks like a second order",
    ),
    Part(
        "order-2",
        "Killed before the answer arrived; the operation id is the idempotency key",
        tasks.sell_with_key,
        "/slow",
        "accepted",
        Counts(attempts=2, requests=2, effects=1),
        "charged once: the destination knows the key",
    ),
    Part(
        "order-3",
        "Killed after the answer was recorded",
        tasks.sell_and_pack,
        "",
        "completed",
        Counts(attempts=2, requests=1, effects=1),
        "charged once: the result comes from the journal, nothing is sent",
    ),
)
