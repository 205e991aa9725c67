"""Decides which refused effects the next attempt sends again, after a task has raised an error. Pure.

A refusal is a ``not_applied=`` error. A step is an effect, a new run or a wait for a signal that follows one.
If a step may have replaced the effect, sending the effect again could pay twice. If the task raises in order
to get the effect sent, replaying the refusal would drop it. How the attempt ended tells the two apart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from itertools import takewhile
from typing import NamedTuple


class Failure(NamedTuple):
    """An error that a call has raised in the attempt. It need not be a refusal."""

    at: int
    """Failures and steps are numbered in one sequence."""
    key: str
    in_body: bool = True
    """Whether the task's own thread or asyncio task got it. Others, such as a pool's, only pass it on."""
    replayed: bool = False
    superseded: bool = False
    """Whether an earlier attempt may have applied a later step, which this one didn't reach."""
    grouped: bool = False
    """Whether the task has raised it in an exception group, which names all that the task wants sent."""
    site: int = 0
    """Where the task has made the call."""
    handled: bool = False
    """Whether the task has ended over another error, which only arose in this one's handler."""


class LaterStep(NamedTuple):
    """A step of the attempt that may have been applied."""

    at: int
    key: str | None
    """The effect's key, or None for a run or a signal."""
    in_body: bool = True
    handles: Collection[int] = ()
    """The failures in whose handlers the step began."""
    in_doubt: bool = False
    site: int = 0


class Decision(NamedTuple):
    resend: list[str]
    """The effects whose refusals are no longer replayed."""
    collected: list[str]
    """The effects whose errors the task has raised in a group, and which no step has replaced."""
    uses_try: bool


def decide(
    refusals: Sequence[Failure],
    steps: Sequence[LaterStep],
    ending: Sequence[Failure],
    *,
    strict: bool,
    stops: bool = False,
) -> Decision:
    """Decide about each effect that has a recorded refusal.

    ``refusals`` has the first failure of each such effect in this attempt. ``ending`` has the failures that
    the task has raised or wrapped, and is empty for an error of its own. ``strict`` takes no guess for proof.
    If another way ``stops`` the task, only a replayed refusal lets it finish, so no loop is assumed.
    """
    key_at = {last.at: last.key for last in ending}
    named = set(key_at.values())
    # A loop that collects failures ends in one of these two ways.
    wants_all = not stops and (not ending or any(_was_kept(last, steps) for last in ending))
    resend, left_new = [], False
    for refusal in refusals:
        if refusal.key in named or wants_all or not _may_be_replaced(refusal, steps, key_at):
            resend.append(refusal.key)
        else:
            left_new |= not refusal.replayed
    doubts = [step for step in steps if step.in_doubt]
    replaced = {key_at[at] for step in steps for at in step.handles if key_at.get(at, step.key) != step.key}
    replaced |= {refusal.key for refusal in refusals if refusal.superseded or any(_since(refusal, doubts))}
    collected = [key for key in _items(ending, steps, strict) if key and key not in replaced]
    # Without a try for a new refusal, two effects could take turns at being replayed for ever.
    return Decision(resend, collected, uses_try=left_new or not any(last.replayed for last in ending))


def _items(ending: Sequence[Failure], steps: Sequence[LaterStep], strict: bool) -> Iterator[str]:
    """Yield the grouped failures that only other items have followed, and nothing like a refund."""
    uses = Counter(step.site for step in steps)

    @cache
    def last_other(site: int) -> int:
        others = [step for step in steps if not (step.in_body and step.site == site)]
        if not strict:  # It may be each item's second step, or a sibling's.
            others = [step for step in others if uses[step.site] == 1 and step.site != site]
        return others[-1].at if others else -1

    return (one.key for one in ending if one.grouped and one.at > last_other(one.site))


def _since(failure: Failure, steps: Sequence[LaterStep]) -> Iterator[LaterStep]:
    """Yield the steps after the failure, other than repeats of its own effect."""
    later = takewhile(lambda step: step.at > failure.at, reversed(steps))
    return (step for step in later if step.key != failure.key)


def _was_kept(failure: Failure, steps: Sequence[LaterStep]) -> bool:
    """Whether the task has left the error's handler, taken a step, and only then raised the error."""
    if failure.grouped or not failure.in_body:
        return False
    return any(step.in_body and failure.at not in step.handles for step in _since(failure, steps))


def _may_be_replaced(refusal: Failure, steps: Sequence[LaterStep], ending: Collection[int]) -> bool:
    """Whether a step has followed. An alert about a later error that ends the attempt doesn't count."""
    return refusal.superseded or any(
        not any(at > refusal.at and at in ending for at in step.handles) for step in _since(refusal, steps)
    )
