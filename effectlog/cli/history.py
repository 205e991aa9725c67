"""Formats a run's history as tables, abridging the long ones."""

from __future__ import annotations

import json
from datetime import datetime
from itertools import groupby
from typing import TYPE_CHECKING, TypeVar

from effectlog.cli.tables import Column, table, width
from effectlog.model import EffectState, MarkKind
from effectlog.printable import error_text, moment, one_line, printable, size, span, totals
from effectlog.runs.json_output import jsonable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from effectlog.model import AttemptRecord, EffectRecord, MarkRecord, QuestionRecord, RunRecord

T = TypeVar("T")

NEWEST = 20
"""Number of recent rows shown from a long table. Tables up to twice this length are shown in full."""
_ATTEMPTS = (
    Column("ATTEMPT", right=True),
    Column("OUTCOME"),
    Column("STARTED"),
    Column("TOOK", right=True),
    Column("WORKER", flexible=True),
    Column("ERROR", flexible=True),
)
_EFFECTS = (
    Column("EFFECT", flexible=True),
    Column("STATE"),
    Column("REQUESTS", right=True),
    Column("ATTEMPT", right=True),
    Column("FIRST REQUEST"),
    Column("RESULT OR ERROR", flexible=True),
)
_MARKS = (
    Column("MARK", flexible=True),
    Column("KIND"),
    Column("AT"),
    Column("BY", flexible=True),
    Column("VALUE", flexible=True),
)
_QUESTIONS = (
    Column("APPROVAL", flexible=True),
    Column("ANSWER"),
    Column("AT"),
    Column("BY", flexible=True),
    Column("QUESTION AND REASON", flexible=True),
)


def history(record: RunRecord, *, whole: bool) -> Iterator[str]:
    """Yield a table for each kind of record in the run, then the decisions and evidence for its effects.

    With ``whole``, long tables are not abridged.
    """
    chosen = _all if whole else _some
    attempts = _grouped(record.attempts)
    yield from _block(
        "attempt", _ATTEMPTS, map(_outcome, record.attempts), attempts, chosen(attempts), _attempt
    )
    effects = chosen(record.effects, lambda effect: effect.state is EffectState.STARTED)
    yield from _block("effect", _EFFECTS, map(_state, record.effects), record.effects, effects, _effect)
    kinds = (mark.kind for mark in record.marks)
    yield from _block("mark", _MARKS, kinds, record.marks, chosen(record.marks), _mark)
    closed = [question for question in record.questions if not question.open]
    yield from _block("approval", _QUESTIONS, map(_answer, closed), closed, chosen(closed), _question)
    yield from (block for effect in effects if (block := "\n".join(_notes(effect))))


def value_text(value: object) -> str:
    """Format a value as JSON, truncated if it would fill the screen."""
    text = json.dumps(jsonable(value), ensure_ascii=False)
    if len(text) <= NEWEST * width():
        return text
    return f"{text[: width() // 2]}… ({size(len(text))}; whole with --json)"


def _all(rows: Sequence[T], _: Callable[[T], bool] | None = None) -> Sequence[T]:
    return rows


def _some(rows: Sequence[T], is_open: Callable[[T], bool] | None = None) -> Sequence[T]:
    """Return all rows of a short table. For a long table, return recent open rows, then the newest rows."""
    if len(rows) <= 2 * NEWEST:
        return rows
    left = [] if is_open is None else list(filter(is_open, rows[:-NEWEST]))
    return [*left[-NEWEST:], *rows[-NEWEST:]]


def _block(
    noun: str,
    columns: Sequence[Column],
    states: Iterable[str],
    rows: Sequence[T],
    chosen: Sequence[T],
    cells: Callable[[T], tuple[object, ...]],
) -> Iterator[str]:
    """Yield a table of the chosen rows, preceded by totals if any rows are omitted."""
    if not rows:
        return
    shown = table(columns, map(cells, chosen))
    if len(chosen) < len(rows):
        shown = f"{totals(noun, states)}. Newest and open rows only; --all shows all:\n{shown}"
    yield shown


def _grouped(attempts: Iterable[AttemptRecord]) -> list[list[AttemptRecord]]:
    """Group consecutive attempts that were released or parked for the same reason."""
    found: list[list[AttemptRecord]] = []
    for (outcome, error), group in groupby(attempts, lambda attempt: (attempt.outcome, attempt.error)):
        same = list(group)
        together = outcome in ("released", "waited") and (outcome, error) != ("released", None)
        found += [same] if together else [[attempt] for attempt in same]
    return found


def _outcome(attempt: AttemptRecord) -> str:
    return attempt.outcome or "under way"


def _attempt(same: Sequence[AttemptRecord]) -> tuple[object, ...]:
    last = same[-1]
    number, outcome, took = str(last.number), _outcome(last), ""
    if len(same) > 1:
        number, outcome = f"{same[0].number}-{number}", f"{outcome} {len(same)} times"
    elif last.ended_at is not None:
        took = span((last.ended_at - last.started_at).total_seconds())
    return number, outcome, moment(last.started_at), took, last.worker, error_text(last.error)


def _state(effect: EffectRecord) -> str:
    return "in doubt" if effect.in_doubt else str(effect.state) + (" permanently" if effect.final else "")


def _effect(effect: EffectRecord) -> tuple[object, ...]:
    outcome = value_text(effect.result) if effect.state == "completed" else error_text(effect.error)
    started = moment(effect.started_at)
    return effect.key, _state(effect), effect.requests, effect.attempt, started, outcome


def _mark(mark: MarkRecord) -> tuple[object, ...]:
    value = moment(mark.value) if isinstance(mark.value, datetime) else value_text(mark.value)
    return mark.key, mark.kind, moment(mark.at), mark.by, "" if mark.kind is MarkKind.OVER else value


def _answer(question: QuestionRecord) -> str:
    return question.answer or "void"


def _question(question: QuestionRecord) -> tuple[object, ...]:
    """Return the table row for a closed question. The JSON output has the question's full text."""
    said = question.text if question.reason is None else f"{question.text} {question.reason}"
    return question.effect_key, _answer(question), moment(question.answered_at), question.by, said


def _notes(effect: EffectRecord) -> Iterator[str]:
    """Yield the effect's resolver and evidence. For effects in doubt, ``doubt_lines`` shows these instead."""
    if effect.in_doubt or not (effect.resolved_by or effect.evidence):
        return
    yield one_line(effect.key)
    if effect.resolved_by:
        yield f"  decided by  {one_line(effect.resolved_by)}"
    for line in (effect.evidence or "").splitlines():
        yield f"  evidence    {printable(line)}"
