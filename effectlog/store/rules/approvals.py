"""Decides which requests need approval, and records questions and answers.

These rules apply regardless of the worker's code. Once a person was asked about an effect, a request must
match the newest question and be approved. A rejection is final. The first answer to a question wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from hashlib import blake2b
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from effectlog._base.model import MarkKind
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow, MarkRow, Question, RunRow, Verdict
from effectlog.store.rules.holds_and_waits import resume_if_decided
from effectlog.store.working_set import MarkId, WorkingSet

SHOWN = "what the question shows"
"""Names one more fingerprint, which a question gets once a row that it shows has changed."""
RESEND = "run:resend"
"""The key of the question about all errors that a run's retries only replay."""


def is_unapproved(working_set: WorkingSet, command: c.StartEffect, effect: EffectRow | None) -> bool:
    """Whether the request needs an approval and no person has approved this exact request."""
    stands, asked = standing(working_set, command.fence.run_id, command.key, effect)
    if stands is ApprovalStatus.APPROVED and asked is not None and command.question is not None:
        return bool(differing(question_of(asked), command.question))
    needed = stands is not ApprovalStatus.UNASKED or command.question is not None
    return needed and stands is not ApprovalStatus.FREE


def ask(working_set: WorkingSet, command: c.Ask) -> c.Outcome:  # noqa: PLR0911
    """Record a question or return the open one. Return ``Done`` if the request may already begin.

    If only a shown value has changed, such as a row's field, a new question replaces the last one.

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
    stands = _void_if_outdated(working_set, stands, asked, command.question)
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


def _void_if_outdated(
    working_set: WorkingSet, stands: ApprovalStatus, asked: MarkRow | None, now: Question
) -> ApprovalStatus:
    """Void a question or an approval that differs only in what it showed. Return the resulting status."""
    in_force = stands in (ApprovalStatus.OPEN, ApprovalStatus.APPROVED, ApprovalStatus.FREE)
    if not in_force or asked is None or differing(question_of(asked), now) != [SHOWN]:
        return stands
    working_set.add_mark(MarkRow(asked.run_id, MarkKind.VOID, asked.key, None, working_set.now))
    return ApprovalStatus.VOID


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


# --- Approval status ----------------------------------------------------------------------------------------
# The nth question about an effect has the mark key ``n:key``. Its answer mark and void mark share that key.

_encode = msgspec.json.Encoder(order="deterministic").encode
_question = msgspec.json.Decoder(Question).decode
_verdict = msgspec.json.Decoder(Verdict).decode


class ApprovalStatus(Enum):
    """The approval status of an effect's next request."""

    FREE = "free"
    """No new approval is needed: the effect is in doubt, or used one and the run hasn't ended since."""
    UNASKED = "unasked"
    VOID = "void"
    """The newest question or its approval is no longer valid, so a person must be asked again."""
    OPEN = "open"
    APPROVED = "approved"
    REJECTED = "rejected"
    EXPIRED = "expired"
    """The question expired unanswered, and the expiry is not recorded yet."""


def standing(  # noqa: PLR0911
    working_set: WorkingSet, run_id: str, key: str, effect: EffectRow | None
) -> tuple[ApprovalStatus, MarkRow | None]:
    """Return the approval status and the newest question's mark, or the answer's mark after a rejection.

    The first *started* record after the question uses the approval. The approval then covers the operation's
    later requests until the run ends, including resends and retries after a definite failure.
    """
    if effect is not None and effect.unsettled:
        return ApprovalStatus.FREE, None
    asked = newest_of(working_set, run_id, key)
    if asked is None:
        return ApprovalStatus.UNASKED, None
    answer = working_set.marks.get((run_id, MarkKind.ANSWER, asked.key))
    if answer is not None and not verdict_of(answer).approved:
        return ApprovalStatus.REJECTED, answer
    if (run_id, MarkKind.VOID, asked.key) in working_set.marks:
        return ApprovalStatus.VOID, asked
    question = question_of(asked)
    if answer is None:
        return (ApprovalStatus.EXPIRED if _expired(question, working_set.now) else ApprovalStatus.OPEN), asked
    if effect is not None and effect.attempt > question.attempt:
        return ApprovalStatus.FREE, asked
    if question.within is not None and working_set.now > answer.at + question.within:
        return ApprovalStatus.VOID, asked
    return ApprovalStatus.APPROVED, asked


def open_until(working_set: WorkingSet, run_id: str, keys: Iterable[str], forever: float) -> float | None:
    """Return the earliest expiry of these questions, or None if there are none or any is not open."""
    ends = []
    for key in keys:
        asked = newest_of(working_set, run_id, key)
        if asked is None or not is_open(working_set.marks, asked, working_set.now):
            return None
        until = question_of(asked).until
        ends.append(forever if until is None else until)
    return min(ends, default=None)


def is_open(marks: Mapping[MarkId, MarkRow], asked: MarkRow, now: float) -> bool:
    """Whether the question is unanswered, not void and not expired. It need not be the newest question."""
    over = any((asked.run_id, kind, asked.key) in marks for kind in (MarkKind.ANSWER, MarkKind.VOID))
    return not over and not _expired(question_of(asked), now)


def make_void(working_set: WorkingSet, run: RunRow) -> None:
    """Void the earlier questions of a run that is being retried. Rejections remain in force."""
    mine = [mark for mark in working_set.marks.values() if mark.run_id == run.id]
    for asked in [mark for mark in mine if mark.kind is MarkKind.QUESTION]:
        answer = working_set.marks.get((run.id, MarkKind.ANSWER, asked.key))
        rejected = answer is not None and not verdict_of(answer).approved
        if not rejected and (run.id, MarkKind.VOID, asked.key) not in working_set.marks:
            working_set.add_mark(MarkRow(run.id, MarkKind.VOID, asked.key, None, working_set.now))


# --- Question and answer marks ------------------------------------------------------------------------------


def newest_of(working_set: WorkingSet, run_id: str, key: str) -> MarkRow | None:
    return newest(lambda mark_key: working_set.marks.get((run_id, MarkKind.QUESTION, mark_key)), key)


def newest(find: Callable[[str], MarkRow | None], key: str) -> MarkRow | None:
    """Return the newest question about an effect. ``find`` looks up a question by its mark key."""
    found = None
    while (asked := find(forms.QUESTION.key(number_of(found) + 1, key))) is not None:
        found = asked
    return found


def question_mark(run_id: str, key: str, number: int, question: Question, at: float) -> MarkRow:
    return MarkRow(run_id, *forms.QUESTION.id(number, key), _encode(question), at)


def answer_mark(asked: MarkRow, verdict: Verdict, at: float, by: str | None) -> MarkRow:
    return MarkRow(asked.run_id, MarkKind.ANSWER, asked.key, _encode(verdict), at, by)


def question_of(asked: MarkRow) -> Question:
    """Decode a question's mark. Raises ValueError if the mark is damaged."""
    return _question(asked.value or b"")


def verdict_of(answer: MarkRow) -> Verdict:
    """Decode an answer's mark. Raises ValueError if the mark is damaged."""
    return _verdict(answer.value or b"")


def number_of(asked: MarkRow | None) -> int:
    """Return the question's number among its effect's questions, starting at 1, or 0 for None."""
    return 0 if asked is None else int(asked.key.partition(":")[0])


def effect_key_of(asked: MarkRow) -> str:
    return asked.key.partition(":")[2]


def id_of(asked: MarkRow) -> str:
    """Return the question's id: a hash of its run, effect, number and everything shown to the approver."""
    digest = blake2b(digest_size=16)
    for part in (asked.run_id.encode(), asked.key.encode(), asked.value or b""):
        digest.update(b"%d:%b" % (len(part), part))
    return digest.hexdigest()


class Approved(NamedTuple):
    """A person's permission to resend a step, whatever has followed its error up to this attempt."""

    attempt: int
    run_id: str | None


def approved_resends(marks: Sequence[MarkRow]) -> dict[str, Approved]:
    """Return the latest approval of each step that a ``RESEND`` question has covered."""
    covered = {int(number): mark.evidence for (number,), mark in forms.TO_RESEND.find(marks)}
    if not covered:
        return {}
    yes = {mark.key for mark in marks if mark.kind is MarkKind.ANSWER and verdict_of(mark).approved}
    asked = (mark for (_, key), mark in forms.QUESTION.find(marks) if key == RESEND and mark.key in yes)
    return {
        key: Approved(number, run_id)
        for number in sorted(question_of(mark).attempt for mark in asked)
        for key, run_id in msgspec.json.decode(covered[number] or "").items()
    }


def _expired(question: Question, now: float) -> bool:
    return question.until is not None and question.until <= now


def differing(asked: Question, wanted: Question) -> list[str]:
    """List how a call differs from the question. A missing parameter differs from its default."""
    found = [] if asked.effect == wanted.effect else ["effect"]
    found += [] if asked.contract == wanted.contract else ["destination"]
    names = dict.fromkeys((*asked.fingerprints, *wanted.fingerprints))
    return found + [name for name in names if asked.fingerprints.get(name) != wanted.fingerprints.get(name)]


# --- Storage ------------------------------------------------------------------------------------------------


def check_mark(mark: MarkRow) -> None:
    """Raise ValueError if the mark is a damaged question or answer."""
    if mark.kind is MarkKind.QUESTION:
        question_of(mark)
    elif mark.kind is MarkKind.ANSWER:
        verdict_of(mark)


def marked_run(command: c.Command) -> str | None:
    """Return the id of the run whose questions or answers the command writes or waits for."""
    if isinstance(command, c.Ask) or (isinstance(command, c.EndAttempt) and command.asks):
        return command.fence.run_id
    return command.run_id if isinstance(command, c.AnswerQuestion) else None
