"""Decides which requests need approval, and records questions and answers.

These rules apply regardless of the worker's code. Once a person was asked about an effect, a request must
match the newest question and be approved. A rejection is final. The first answer to a question wins.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from effectlog.model import MarkKind
from effectlog.store import commands as c
from effectlog.store.rows import Verdict
from effectlog.store.rules.questions import (
    ApprovalStatus,
    answer_mark,
    differing,
    id_of,
    is_open,
    newest_of,
    number_of,
    question_mark,
    question_of,
    standing,
)
from effectlog.store.rules.waiting import resume_if_decided

if TYPE_CHECKING:
    from effectlog.store.rows import EffectRow, MarkRow, RunRow
    from effectlog.store.rules.working_set import WorkingSet


def is_unapproved(working_set: WorkingSet, command: c.StartEffect, effect: EffectRow | None) -> bool:
    """Whether the request needs an approval and no person has approved this exact request."""
    stands, asked = standing(working_set, command.fence.run_id, command.key, effect)
    if stands is ApprovalStatus.APPROVED and asked is not None and command.question is not None:
        return bool(differing(question_of(asked), command.question))
    needed = stands is not ApprovalStatus.UNASKED or command.question is not None
    return needed and stands is not ApprovalStatus.FREE


def ask(working_set: WorkingSet, command: c.Ask) -> c.Outcome:
    """Record a question or return the open one. Return ``Done`` if the request may already begin.

    No question is recorded if the command is refused:

    - ``NOT_OWNER``, ``CANCELLING``: the attempt has lost its run, or the run is being cancelled.
    - ``CONFLICT``: an open question or unused approval covers a different call. That question is returned.
    - ``REJECTED``: a person rejected the request, or the question expired. Expiry is recorded as final.
    """
    run = working_set.runs.get(command.fence.run_id)
    if run is None or not working_set.owns(command.fence):
        return c.Refused(c.Refusal.NOT_OWNER, run.state if run else None)
    if run.cancel_requested:
        return c.Refused(c.Refusal.CANCELLING, run.state)
    effect = working_set.effects.get((run.id, command.key))
    stands, asked = standing(working_set, run.id, command.key, effect)
    match stands:
        case ApprovalStatus.FREE:
            return c.Done()
        case ApprovalStatus.REJECTED:
            return c.Refused(c.Refusal.REJECTED, run.state, mark=asked)
        case ApprovalStatus.EXPIRED if asked is not None:
            expired = answer_mark(asked, Verdict(approved=False, expired=True), working_set.now, None)
            working_set.add_mark(expired)
            return c.Refused(c.Refusal.REJECTED, run.state, mark=expired)
        case ApprovalStatus.OPEN | ApprovalStatus.APPROVED if asked is not None:
            if differing(question_of(asked), command.question):
                return c.Refused(c.Refusal.CONFLICT, run.state, mark=asked)
            approved = stands is ApprovalStatus.APPROVED
            return c.Done() if approved else c.MarkStored(asked, run.state, working_set.now)
        case _:
            return c.MarkStored(_put(working_set, run, command, asked), run.state, working_set.now)


def _put(working_set: WorkingSet, run: RunRow, command: c.Ask, before: MarkRow | None) -> MarkRow:
    """Record the next question about the effect, with the asking attempt and the expiry time."""
    now, within = working_set.now, command.question.within
    until = None if within is None else now + within
    question = replace(command.question, attempt=command.fence.attempt, until=until)
    asked = question_mark(run.id, command.key, number_of(before) + 1, question, now)
    working_set.add_mark(asked)
    run.asked = True
    working_set.change_run(run)  # Otherwise a store that caches the row wouldn't load the question.
    return asked


def answer(working_set: WorkingSet, command: c.AnswerQuestion) -> c.Outcome:
    """Record a person's answer to a question, and resume the run if it is held.

    A refusal includes the relevant mark, if there is one:

    - ``NOT_FOUND``: the run doesn't exist.
    - ``NOT_ASKED``: no question was asked about this effect, or the run has been retried since.
    - ``CONFLICT``: the question already has a different answer, or an answer from another person.
    - ``CHANGED``: the question is not the newest, or the command names none and there are several.
    - ``WRONG_STATE``: the run has ended.
    - ``LATE``: the question has expired.
    """
    run = working_set.runs.get(command.run_id)
    if run is None:
        return c.Refused(c.Refusal.NOT_FOUND)
    asked = newest_of(working_set, run.id, command.key)
    if asked is None:
        effect = working_set.effects.get((run.id, command.key))
        return c.Refused(c.Refusal.NOT_ASKED, run.state, None if effect is None else effect.copy())
    given = answer_mark(
        asked, Verdict(approved=command.approved, reason=command.reason), working_set.now, command.by
    )
    refusal, stands = _refusal(working_set, run, command, asked)
    if stands is not None and (stands.value, stands.by) == (given.value, given.by):
        return c.MarkStored(stands, run.state, working_set.now)  # The first acknowledgement may be lost.
    if refusal is not None:
        return c.Refused(refusal, run.state, mark=stands or asked)
    working_set.add_mark(given)
    working_set.note_decider(run, "approved" if command.approved else "rejected", command.key, command.trace)
    resume_if_decided(working_set, run)
    return c.MarkStored(given, run.state, working_set.now)


def _refusal(
    working_set: WorkingSet, run: RunRow, command: c.AnswerQuestion, asked: MarkRow
) -> tuple[c.Refusal | None, MarkRow | None]:
    """Return the reason to refuse this answer, if any, and the question's existing answer."""
    if id_of(asked) != command.question if command.question is not None else number_of(asked) > 1:
        return c.Refusal.CHANGED, None
    stands = working_set.marks.get((run.id, MarkKind.ANSWER, asked.key))
    if stands is not None:
        return c.Refusal.CONFLICT, stands
    if run.state.ended:
        return c.Refusal.WRONG_STATE, None
    if (run.id, MarkKind.VOID, asked.key) in working_set.marks:
        return c.Refusal.NOT_ASKED, None
    return (None if is_open(working_set.marks, asked, working_set.now) else c.Refusal.LATE), None
