"""Words each question about another way: what was applied, what would be sent, and what each answer does."""

from __future__ import annotations

import json
from collections.abc import Sequence

from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.writes import post_mark
from effectlog._core.effects.approvals import Detour, is_rejected, open_question, post_question
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.rows import Question
from effectlog.store.rules.approvals import RESEND, SHOWN

RETURN = "run:return"
"""The key of the question about a return."""
WRITES = "run:writes:"
"""Followed by an effect's name, the key of the question about its writes into arguments."""
TO_AVOID = "To avoid this question: "
_MOST_NAMED = 3
_MOST_LISTED = 20
_HARMLESS = "If a later step replaces nothing, as an alert doesn't, declare its effect with after_doubt=True."
_GROUP = "Raise a loop's errors together, in an ExceptionGroup."
_TASKS = "If a loop's items have several effects, make each item a task with a key."
_UNDO = "Reverse work by undo=, and not in an except or finally block."

type Applied = Sequence[tuple[str, bool]]
"""The descriptions of steps, each with whether it is in doubt."""


def named(steps: Sequence[str], most: int = _MOST_NAMED) -> str:
    return ", ".join(steps[:most]) + (f" and {len(steps) - most:,} more" if steps[most:] else "")


def _text(cause: str, applied: Applied, *lines: str) -> str:
    states = {"Applied": False, "In doubt, so perhaps applied": True}
    lists = {
        label: [what for what, in_doubt in applied if in_doubt is state] for label, state in states.items()
    }
    listed = (f"{label}: {named(steps, _MOST_LISTED)}." for label, steps in lists.items() if steps)
    return "\n".join([cause, *listed, *lines, ""])


def _detour(cause: str, applied: Applied, *lines: str) -> Detour:
    return Detour(named([what for what, _ in applied]), _text(cause, applied, *lines))


def about_new_step(what: str, applied: Applied, *, in_handler: bool) -> Detour:
    """``in_handler``: a skipped step began while the task handled an error."""
    return _detour(
        "This attempt takes another way: it has skipped what an earlier attempt did.",
        applied,
        f"Would be sent: {what}.",
        "Approve: it is sent too, and the task goes on. That is right if a deploy has added or removed a step, "
        "or if the task skips finished items.",
        "Reject: it is never sent, and the task gets EffectRejected. That is right after a refund or a fallback.",
        f"{TO_AVOID}{_UNDO} {_HARMLESS}"
        if in_handler
        else f"{TO_AVOID}Call finished effects again, because a replay sends nothing. Keep a "
        "choice or a list of rows with fact(). In a deploy, add new effects after those that runs have recorded.",
    )


def about_resend(what: str, applied: Applied, *, in_handler: bool) -> Detour:
    """``in_handler``: a later step began while the task handled the error of ``what``."""
    return _detour(
        f"This attempt takes another way: after {what} had failed, an earlier attempt went on without it.",
        applied,
        f"Would be sent again: {what}.",
        "Approve: it is sent too, and the task goes on. That is right if those steps were other work.",
        "Reject: it is never sent, and the task gets its earlier error. That is right if one of those steps "
        "has replaced it, as a fallback or a refund does.",
        f"{TO_AVOID}{f'{_HARMLESS} {_UNDO}' if in_handler else f'{_GROUP} {_TASKS} {_HARMLESS}'}",
    )


def about_changed_key(what: str, applied: Applied) -> Detour:
    """The first of ``applied`` is the record that has the call's arguments under another key."""
    return _detour(
        f"An effect's key has changed: this run has recorded the same arguments as {applied[0][0]}.",
        applied,
        f"Would be sent: {what}.",
        "Approve: it is sent too, and the task goes on. That is right only if it is another operation.",
        "Reject: it is never sent, and the task goes on with that record. "
        "That is right if only the key is new.",
        f"{TO_AVOID}Keep an effect's key while runs that have recorded it are unfinished.",
    )


def about_return(unsent: Sequence[str], applied: Applied) -> Detour:
    text = _text(
        "This attempt takes another way: it returns before it has reached what an earlier attempt began.",
        applied,
        *([f"Not sent: {named(unsent, _MOST_LISTED)}."] if unsent else []),
        "Approve: nothing is sent, and the run succeeds as it is.",
        "Reject: the run fails, and nothing is undone. A task that waits for it gets that error. Remove the early "
        "return, then retry the run to finish it.",
        f"{TO_AVOID}Don't return early, as by 'if order.paid: return'. A replay sends nothing.",
    )
    return Detour(named([*unsent, *(what for what, _ in applied)]), text)


def about_writes(effect: str, arguments: Sequence[str]) -> Detour:
    """The text names no key, so that ``--all-alike`` finds the same question in other runs."""
    missed = f"what effect {effect} wrote into its argument {', '.join(map(repr, arguments))}"
    text = _text(
        f"This attempt would go on without {missed}, because a replay doesn't execute the function.",
        (),
        "Approve: the task goes on without those writes, for the rest of this run. Nothing is sent again. "
        "If the task needs a written value, first deploy code that takes it from the result or a new read.",
        "Reject: the run fails, and nothing is undone. Finish it by hand.",
        f"{TO_AVOID}Return the new value, and assign it in the task. If the task doesn't need it, change a "
        "copy inside the effect. If concurrent code changes the argument, pass the effect a copy.",
    )
    return Detour(missed, text)


# --- The question about replayed errors ---------------------------------------------------------------------


def may_ask_to_resend(attempt: Attempt) -> bool:
    return not attempt.task.fails_divergence and not is_rejected(attempt, RESEND)


def ask_to_resend(
    attempt: Attempt,
    errors: Sequence[tuple[str, str, str | None]],
    later: Applied,
    error: str,
    *,
    in_loop: bool,
) -> int:
    """Ask about each key, description and run id, unless that is open. Return for how many attempts it is."""
    number, failed = attempt.fence.attempt, [what for _, what, _ in errors]
    if (asked := open_question(attempt, RESEND)) is not None:
        return number - asked.attempt
    text = _text(
        f"This run makes no progress: its retries replay errors that the task went on from, and raise {error}.",
        later,
        f"Would be sent again: {named(failed, _MOST_LISTED)}.",
        "Approve: each is sent again, if its policy allows. That is right for the separate items of a loop.",
        "Reject: none is sent, and their errors stay replayed. That is right if a later step has replaced one, as "
        "a fallback or a refund does.",
        "Without an answer, the run tries again from time to time, and finishes if its own error has passed.",
        f"{TO_AVOID}{_GROUP if in_loop else f'{_GROUP} {_TASKS} {_HARMLESS}'}",
    )
    steps = json.dumps({key: run_id for key, _, run_id in errors})
    post_mark(
        attempt, c.Mark(attempt.run_id, *forms.TO_RESEND.id(number), evidence=steps, fence=attempt.fence)
    )
    missed, prints = named([what for what, _ in later]) or "another step", {SHOWN: str(number)}
    post_question(
        attempt, RESEND, Question(attempt.task.name, None, prints, (text + "Send?",), missed=missed)
    )
    return 0
