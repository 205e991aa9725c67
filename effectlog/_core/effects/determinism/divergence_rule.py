"""Decides whether a request is non-determinism, because it skips a step of an earlier attempt. Pure.

1. Before a new step, an attempt must have reached every step that an earlier one may have applied. Otherwise
the new step may replace that one, or come too late for it. After one report, further new steps may skip it::

    if first:
        send("refund")
        crash()
    send("ship")
    send("receipt")
    # Attempt 1 sends refund. Attempt 2 warns, sends ship, sends receipt.

2. A resend is checked only against the steps after its earlier request, because those may be reactions to its
error. They count as skipped even if the attempt would reach them later::

    try:
        send("a", Lost)
    finally:
        send("unlock")
    # Attempt 1 sends a, sends unlock. Attempt 2 warns, sends a.

3. By default, the rule assumes that a task may skip the steps before one that it resends, as a loop skips its
finished items. It assumes the same of a batch's other items. A strict task takes no such guess for proof::

    if first:
        send("a")
    send("b", Refused)
    send("c")
    # Attempt 1 sends a, sends b. Attempt 2 sends b, sends c.
    # With on_divergence="hold": Attempt 1 sends a, sends b. Attempt 2 sends b, is held.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

Place = tuple[int, float]
"""An attempt's number, and a time by the store's clock. The time orders only the steps of one attempt."""
START: Place = (0, -math.inf)
MOST_NAMED = 3


class EarlierStep(NamedTuple):
    """A step that an earlier attempt may have applied."""

    place: Place
    key: str
    name: str
    """The name of its effect or task."""
    what: str
    """Its description, such as ``effect 'refund'``."""
    minor: bool = False
    """Whether skipping it matters only to a resend whose error it may have answered, as for a signal."""


class Intent(NamedTuple):
    """A request that the attempt is about to make."""

    name: str
    tried: Place | None = None
    """The attempt of its latest request and the time of its first, or None for a new step."""
    followed: bool = False
    """Whether the task has gone on to another step after its error."""
    excused: int = 0
    """The steps up to this attempt were reported already, or were only a loop's other items."""

    # For rule 3. These suggest that the skipped steps are a batch's other items, but none is proof.
    concurrent: bool = False
    """Whether other work of the attempt may be waiting for this call, as for its place in a pool."""
    resumed_at: Place = START
    """The latest step that the body has tried again. A loop may skip the finished items before it."""
    in_batch: bool = False
    """Whether the task has collected errors, and raised them as a group."""


def missed_steps(intent: Intent, ahead: Sequence[EarlierStep], *, strict: bool) -> list[EarlierStep]:
    """Return the first steps that the request would skip: one more than a message names, at most.

    ``ahead`` has the steps that the attempt hasn't reached, in order. ``strict`` takes no guess for proof.
    """
    if not strict and _seems_independent(intent, ahead):
        return []

    def since(place: Place) -> list[EarlierStep]:
        first = bisect_left(ahead, max(place, (intent.excused + 1, -math.inf)), key=lambda step: step.place)
        return list(islice((step for step in ahead[first:] if _counts(step, intent)), MOST_NAMED + 1))

    if intent.tried is None:
        return since(START if strict else intent.resumed_at)
    # Rule 2. What preceded a request can't be a reaction to it, and was checked before that request.
    later = since(intent.tried)
    if intent.followed and not later:  # The clock may have been set back in between.
        return since((intent.tried[0], -math.inf))
    return later


def _seems_independent(intent: Intent, ahead: Sequence[EarlierStep]) -> bool:
    if intent.concurrent and not intent.followed:
        return True
    # A retried item goes on to a step that later items have taken too.
    return intent.in_batch and intent.tried is None and any(step.name == intent.name for step in ahead)


def _counts(step: EarlierStep, intent: Intent) -> bool:
    return not step.minor or (intent.followed and step.name != intent.name)
