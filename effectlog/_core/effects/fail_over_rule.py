"""Decides which refused effects the next attempt sends again, after a task has raised an error. Pure.

A refusal is a ``not_applied=`` error. A step is an effect, a new run or a wait for a signal that follows one.
If a step may have replaced the effect, sending the effect again could pay twice. If the task raises in order
to get the effect sent, replaying the refusal would drop it. How the attempt ended tells the two apart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence


class Failure(NamedTuple):
    """An error that a call has raised in the attempt. It need not be a refusal."""

    at: int
    """Failures and steps are numbered in one sequence."""
    key: str
    in_body: bool = True
    """Whether the task's own thread or asyncio task got it. Others, such as a pool's, only pass it on."""
    replayed: bool = False
    overtaken: bool = False
    """Whether an earlier attempt may have applied a later step, which this one didn't reach."""


class Step(NamedTuple):
    """A step of the attempt that may have been applied."""

    at: int
    key: str | None
    """The effect's key, or None for a run or a signal."""
    in_body: bool = True
    handles: Collection[int] = ()
    """The failures in whose handlers the step began."""


class Decision(NamedTuple):
    resend: list[str]
    """The effects whose refusals are no longer replayed."""
    risky: list[str]
    """Those of them that a step may have replaced."""
    uses_try: bool


def decide(
    refusals: Sequence[Failure], steps: Sequence[Step], ending: Sequence[Failure], *, grouped: bool = False
) -> Decision:
    """Decide about each effect that has a recorded refusal.

    ``refusals`` has the first of each such effect in this attempt. ``ending`` has the failures that the task
    has raised or wrapped, and is empty for an error of its own. ``grouped``: they are in an exception group.
    """

    def since(failure: Failure) -> Iterator[Step]:
        for step in reversed(steps):
            if step.at < failure.at:
                return
            if step.key != failure.key:
                yield step

    # A loop that collects failures ends in one of these ways. A group names all that it wants sent again.
    wants_all = not ending or any(
        not grouped and last.in_body and step.in_body and last.at not in step.handles
        for last in ending
        for step in since(last)
    )
    ended_with = {last.at: last.key for last in ending}
    named = set(ended_with.values())
    answered = {
        ended_with[at] for step in steps for at in step.handles if ended_with.get(at, step.key) != step.key
    }
    resend, risky = [], []
    for refusal in refusals:
        if refusal.key in named:
            # Concurrent calls go on while an error passes them, without being a reaction to it.
            reactions = (step for step in since(refusal) if refusal.in_body or step.in_body)
            followed = refusal.key in answered or (not grouped and any(reactions))
        else:
            # An alert about the later error that ends the attempt has replaced nothing.
            others = (
                step
                for step in since(refusal)
                if not any(at > refusal.at and at in ended_with for at in step.handles)
            )
            if not wants_all and (refusal.overtaken or any(others)):
                continue
            followed = any(since(refusal))
        resend.append(refusal.key)
        if followed or refusal.overtaken:
            risky.append(refusal.key)
    return Decision(resend, risky, uses_try=not any(last.replayed for last in ending))
