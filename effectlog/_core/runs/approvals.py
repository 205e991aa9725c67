"""Lists the questions that people are asked, and records their answers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from msgspec.structs import replace

from effectlog._base.model import Answered, MarkKind, QuestionRecord, RunState
from effectlog._base.printable import moment, quoted
from effectlog._base.validation import encode_cursor, is_name, is_storable
from effectlog._core import telemetry
from effectlog._core.engine.engine import Engine
from effectlog._core.runs.resolve import refuse_inside
from effectlog._core.runs.send import not_found
from effectlog.clock import utc
from effectlog.errors import ActionRefused, ConfigurationError, EffectLogError
from effectlog.store import commands as c
from effectlog.store.rows import MarkRow, Place
from effectlog.store.rules.approvals import effect_key_of, id_of, is_open, number_of, question_of, verdict_of
from effectlog.store.working_set import mark_id

KINDS = frozenset({MarkKind.QUESTION, MarkKind.ANSWER, MarkKind.VOID})
"""The mark kinds that store approval questions and their outcomes."""


async def open_questions(engine: Engine, *, after: Place | None = None) -> list[QuestionRecord]:
    """Return the open approval questions across all runs, oldest first."""
    marks = await engine.read(engine.reads.questions())
    later = [mark for mark in marks if after is None or (mark.at, mark.run_id, mark.key) > after]
    asked = question_records(later, now=engine.store.clock.wall())
    return [question for question in asked if question.open]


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
        answer=None if answer is None else _answered(answer),
        by=None if answer is None else answer.by,
        reason=None if answer is None else verdict_of(answer).reason,
        answered_at=None if answer is None else utc(answer.at),
        missed=question.missed,
    )


def _answered(answer: MarkRow) -> Answered:
    verdict = verdict_of(answer)
    if verdict.expired:
        return Answered.EXPIRED
    return Answered.APPROVED if verdict.approved else Answered.REJECTED


def answer_command(
    run_id: str, key: str, *, approved: bool, by: str, question: str | None, reason: str | None = None
) -> c.AnswerQuestion:
    """Build the command that answers a question. Raises ConfigurationError for invalid arguments."""
    action = "approve" if approved else "reject"
    refuse_inside(f"log.{action}(...)")
    for name, text in (("run_id", run_id), ("key", key)):
        if not isinstance(text, str) or not is_storable(text):
            raise ConfigurationError(f"{action}({name}={text!r}): copy the value from 'effectlog show'")
    if not is_name(by):
        raise ConfigurationError(f"{action} needs by=: who answers is stored with the answer")
    for name, optional in (("question", question), ("reason", reason)):
        if optional is not None and (not isinstance(optional, str) or not is_storable(optional)):
            raise ConfigurationError(f"{action}({name}={optional!r}): pass a string")
    return c.AnswerQuestion(run_id, key, approved, by, question, reason)


async def commit_answer(engine: Engine, command: c.AnswerQuestion) -> RunState:
    """Durably record the answer to a question; see ``EffectLog.approve`` for errors."""
    run = None
    if telemetry.traces():  # Load the run, so that the decision's span can link to it.
        with suppress(EffectLogError):
            run = await engine.read(engine.outage.tracked(engine.store.get, command.run_id))
    with telemetry.deciding(command, run) as decider:
        (outcome,) = await engine.commit(replace(command, trace=decider.trace))
        return _state_after(command, outcome)


async def answer_within(
    apply: Callable[..., Awaitable[list[c.Outcome]]], command: c.AnswerQuestion
) -> RunState:
    """Record the answer in a caller's transaction, using its ``Within.apply``."""
    with telemetry.deciding(command):
        (outcome,) = await apply(command, attempt=None)
        return _state_after(command, outcome)


def _state_after(command: c.AnswerQuestion, outcome: c.Outcome) -> RunState:
    """Return the run's state if the answer was stored, or raise an error of ``EffectLog.approve``."""
    if isinstance(outcome, c.MarkStored):
        return outcome.state
    run_id, action = command.run_id, "approved" if command.approved else "rejected"
    if not isinstance(outcome, c.Refused) or outcome.reason is c.Refusal.NOT_FOUND:
        raise not_found(run_id)
    reason = _why(command, outcome)
    raise ActionRefused(
        f"effect {command.key!r} of run {run_id} is not {action}: {reason}", run_id=run_id, reason=reason
    )


def _why(command: c.AnswerQuestion, refused: c.Refused) -> str:  # noqa: PLR0911
    mark, show = refused.mark, f"'effectlog show {command.run_id}'"  # The command line adds its store.
    match refused.reason:
        case c.Refusal.CONFLICT if mark is not None:
            return _earlier(mark)
        case c.Refusal.CHANGED if mark is not None and command.question is None:
            return f"approval was asked more than once; read the newest question with {show}, and pass its id"
        case c.Refusal.CHANGED if mark is not None:
            return f"that is not its newest question, which is {id_of(mark)}; look at it with {show}"
        case c.Refusal.WRONG_STATE:
            return f"the run is {refused.state}, so nothing is asked any more"
        case c.Refusal.LATE:
            return "the question has expired"
        case _ if refused.effect is not None and refused.effect.unsettled:
            return "it is in doubt, not awaiting approval; find out whether it happened, then resolve it"
        case _:
            return f"nothing is asked about it now; {show} lists the open questions"


def _earlier(answer: MarkRow) -> str:
    if verdict_of(answer).expired:
        return "the question has expired"
    by = f" by {answer.by}" if answer.by else ""
    return f"it was {_answered(answer)}{by} at {moment(utc(answer.at))}, and the first answer stands"
