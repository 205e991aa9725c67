"""Decides, after a task's error, which caught refusals the retry replays, and which it sends. Pure.

If the task went on to a fallback, a resend pays twice. If it only went on to other work, a replay drops the
effect. The journal can't tell which it was, so the error that ends the attempt decides.

1. The refusal is replayed if a later step may have been applied, and the task ends with a later effect's
error. The task's own error counts as an effect's if it is raised in its handler, or ``from`` its error::

    if not attempt_to("a", Refused):
        send("b")
    send("receipt", Refused)
    # Attempt 1 sends a, sends b, sends receipt. Attempt 2 sends receipt.

2. The effect is sent again if no later step may have been applied::

    if not attempt_to("a", Refused):
        send("b", Refused)
    # Attempt 1 sends a, sends b. Attempt 2 sends a.

3. It is sent again if the task ends with that very refusal. If a later step may have been applied, this
resend is non-determinism, which ``divergence.py`` reports. The same holds for rule 4::

    try:
        send("a", Refused)
    except Refused:
        send("b")
        raise
    # Attempt 1 sends a, sends b. Attempt 2 warns, sends a.

4. All refused effects are sent again if the task raises an error of its own, or one that it has saved until
after another step. That suits a loop, but after a fallback a mere bug can pay twice. A task that has
``ignore=`` without ``on_divergence="hold"`` replays them instead, except a model's::

    sent = [attempt_to("a", Refused), attempt_to("b"), attempt_to("c", Refused)]
    if not all(sent):
        raise LookupError("some are unsent")
    # Attempt 1 sends a, sends b, sends c. Attempt 2 warns, sends a, sends c.

5. A resend is not reported if the task has raised the error in an ExceptionGroup, and only items of the same
loop have followed it. Calls count as one loop's if their lines, and their callers' lines, are the same::

    errors = []
    for item in [("a", Refused), ("b",)]:
        attempt_to(*item, collect=errors)
    if errors:
        raise ExceptionGroup("unsent", errors)
    # With on_divergence="hold": Attempt 1 sends a, sends b. Attempt 2 sends a.

6. An attempt that ends with a replayed refusal, and leaves no new one to replay, doesn't count against
``max_attempts``, because the destination may be back::

    if first and not attempt_to("a", Refused):
        send("b", Lost)
    send("a", Refused)
    # With retry=Retry(max_attempts=2): Attempt 1 sends a, sends b. Attempt 2 sends nothing. Attempt 3 warns,
    # sends a.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from itertools import takewhile
from typing import NamedTuple


class Failure(NamedTuple):
    """An error that an effect has raised in this attempt. It need not be a refusal."""

    at: int
    """Its position in the attempt. Failures and steps share one counter."""
    key: str
    in_body: bool = True
    """Whether the task's own thread or asyncio task got it. Others, such as a pool's, only pass it on."""
    replayed: bool = False
    superseded: bool = False
    """Whether an earlier attempt may have applied a later step, which this one didn't reach."""
    grouped: bool = False
    """Whether the task has raised it in an exception group, which names all that the task wants sent."""
    site: int = 0
    """A hash of the line of the call and of its callers. The items of one loop share it."""
    handled: bool = False
    """Whether the attempt has ended with another error, which was raised in this one's handler."""
    of_model: bool = False
    """Whether it is a model request's. Non-determinism doesn't stop such a resend."""


class LaterStep(NamedTuple):
    """A step of this attempt that has followed a failure, and may have been applied."""

    at: int
    key: str | None
    """The effect's key, or None for a run or a signal."""
    in_body: bool = True
    handles: Collection[int] = ()
    """The positions of the failures in whose handlers the step began."""
    in_doubt: bool = False
    site: int = 0


class Decision(NamedTuple):
    resend: list[str]
    """The effects whose refusals are no longer replayed (rules 2 to 4)."""
    collected: list[str]
    """The failed items of a batch, whose resend is not reported (rule 5)."""
    uses_attempt: bool
    """Whether the attempt counts against ``max_attempts`` (rule 6)."""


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
    If non-determinism ``stops`` the task, only a replayed refusal lets it finish, so rule 4 is off.
    """
    key_at = {last.at: last.key for last in ending}
    named = set(key_at.values())
    # Rule 4.
    wants_all = not ending or any(_was_kept(last, steps) for last in ending)
    resend, left_new = [], False
    for refusal in refusals:
        wanted = refusal.key in named or (wants_all and (refusal.of_model or not stops))
        if wanted or not _may_be_replaced(refusal, steps, key_at):
            resend.append(refusal.key)
        else:
            left_new |= not refusal.replayed
    doubts = [step for step in steps if step.in_doubt]
    replaced = {key_at[at] for step in steps for at in step.handles if key_at.get(at, step.key) != step.key}
    replaced |= {refusal.key for refusal in refusals if refusal.superseded or any(_since(refusal, doubts))}
    collected = [key for key in _items(ending, steps, strict) if key and key not in replaced]
    # Rule 6. A newly recorded refusal does count, or two effects could fail by turns for ever.
    return Decision(resend, collected, uses_attempt=left_new or not any(last.replayed for last in ending))


def _items(ending: Sequence[Failure], steps: Sequence[LaterStep], strict: bool) -> Iterator[str]:
    """Yield the grouped failures that only other items have followed, and nothing like a refund (rule 5)."""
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
    """Whether the task has left the error's handler, taken a step, and only then raised it (rule 4)."""
    if failure.grouped or not failure.in_body:
        return False
    return any(step.in_body and failure.at not in step.handles for step in _since(failure, steps))


def _may_be_replaced(refusal: Failure, steps: Sequence[LaterStep], ending: Collection[int]) -> bool:
    """Whether a step has followed (rule 2). One that handles the attempt's last error doesn't count."""
    return refusal.superseded or any(
        not any(at > refusal.at and at in ending for at in step.handles) for step in _since(refusal, steps)
    )
