"""Convert stored approval questions and their answers to public records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.clock import utc
from effectlog.model import Answered, MarkKind, QuestionRecord
from effectlog.printable import quoted
from effectlog.runs.page_cursor import encode_cursor
from effectlog.store.rules.questions import (
    effect_key_of,
    id_of,
    is_open,
    number_of,
    question_of,
    verdict_of,
)
from effectlog.store.rules.working_set import mark_id

if TYPE_CHECKING:
    from collections.abc import Iterable

    from effectlog.store.rows import MarkRow

KINDS = frozenset({MarkKind.QUESTION, MarkKind.ANSWER, MarkKind.VOID})
"""The mark kinds that store approval questions and their outcomes."""


def question_records(marks: Iterable[MarkRow], *, now: float, ended: bool = False) -> list[QuestionRecord]:
    """Return the questions in these marks, with their answers. If the run has ``ended``, none is open."""
    found = {mark_id(mark): mark for mark in marks}
    records = []
    for asked in [mark for mark in found.values() if mark.kind is MarkKind.QUESTION]:
        answer = found.get((asked.run_id, MarkKind.ANSWER, asked.key))
        records.append(_record(asked, answer, open_still=not ended and is_open(found, asked, now)))
    return records


def _record(asked: MarkRow, answer: MarkRow | None, *, open_still: bool) -> QuestionRecord:
    question = question_of(asked)
    return QuestionRecord(
        place=encode_cursor((asked.at, asked.run_id, asked.key)),
        id=id_of(asked),
        run_id=asked.run_id,
        effect_key=effect_key_of(asked),
        number=number_of(asked),
        text="".join(quoted(part) if place % 2 else part for place, part in enumerate(question.text)),
        parts=question.text,
        not_shown=question.not_shown,
        effect=question.effect,
        destination=question.contract,
        asked_at=utc(asked.at),
        expires_at=None if question.until is None else utc(question.until),
        open=open_still,
        answer=None if answer is None else answered(answer),
        by=None if answer is None else answer.by,
        reason=None if answer is None else verdict_of(answer).reason,
        answered_at=None if answer is None else utc(answer.at),
    )


def answered(answer: MarkRow) -> Answered:
    verdict = verdict_of(answer)
    if verdict.expired:
        return Answered.EXPIRED
    return Answered.APPROVED if verdict.approved else Answered.REJECTED
