"""Derives an effect's approval status from the question and answer marks of its run.

The nth question about an effect has the mark key ``n:key``. Its answer mark and void mark share that key.
"""

from __future__ import annotations

from enum import Enum
from hashlib import blake2b
from typing import TYPE_CHECKING

import msgspec

from effectlog.model import MarkKind
from effectlog.store.rows import MarkRow, Question, Verdict

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from effectlog.store.rows import EffectRow, RunRow
    from effectlog.store.rules.working_set import MarkId, WorkingSet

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


def standing(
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


# --- the marks ---------------------------------------------------------------------------------


def newest_of(working_set: WorkingSet, run_id: str, key: str) -> MarkRow | None:
    return newest(lambda mark_key: working_set.marks.get((run_id, MarkKind.QUESTION, mark_key)), key)


def newest(find: Callable[[str], MarkRow | None], key: str) -> MarkRow | None:
    """Return the newest question about an effect. ``find`` looks up a question by its mark key."""
    found = None
    while (asked := find(_nth(number_of(found) + 1, key))) is not None:
        found = asked
    return found


def question_mark(run_id: str, key: str, number: int, question: Question, at: float) -> MarkRow:
    return MarkRow(run_id, MarkKind.QUESTION, _nth(number, key), _encode(question), at)


def answer_mark(asked: MarkRow, verdict: Verdict, at: float, by: str | None) -> MarkRow:
    return MarkRow(asked.run_id, MarkKind.ANSWER, asked.key, _encode(verdict), at, by)


def question_of(asked: MarkRow) -> Question:
    """Decode a question's mark. Raises ValueError if the mark is damaged."""
    return _question(asked.value or b"")


def verdict_of(answer: MarkRow) -> Verdict:
    """Decode an answer's mark. Raises ValueError if the mark is damaged."""
    return _verdict(answer.value or b"")


def _nth(number: int, key: str) -> str:
    return f"{number}:{key}"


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


def _expired(question: Question, now: float) -> bool:
    return question.until is not None and question.until <= now


def differing(asked: Question, wanted: Question) -> list[str]:
    """List how a call differs from the question. A missing parameter differs from its default."""
    found = [] if asked.effect == wanted.effect else ["effect"]
    found += [] if asked.contract == wanted.contract else ["destination"]
    names = dict.fromkeys((*asked.fingerprints, *wanted.fingerprints))
    return found + [name for name in names if asked.fingerprints.get(name) != wanted.fingerprints.get(name)]
