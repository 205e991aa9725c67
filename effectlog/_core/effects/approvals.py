"""Checks with the store whether a request needs a person's approval and has received it.

A call that needs approval either raises or proceeds to its *started* record. The store accepts that record
only if it matches the approved call.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from effectlog._base.model import MarkKind
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.stop import Unable
from effectlog._core.attempt.writes import stopped_by
from effectlog._core.decorators.approvals import Asked
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.doubt_policy import named
from effectlog._core.effects.settle_doubt import suspend
from effectlog._core.effects.sync_or_async import ShieldedCommit
from effectlog._core.effects.waits import store_now
from effectlog._core.keys import OtherSecretError, fingerprints
from effectlog.codec import fingerprint
from effectlog.errors import EffectConflict, EffectHeld, EffectRejected, StoreError
from effectlog.store import commands as c
from effectlog.store.rows import MarkRow, Question
from effectlog.store.rules.approvals import SHOWN, differing, newest, question_of, verdict_of

_ASKED_AGAIN = (
    "A person has let this run go on to {what} without {missed}, but a retry of the run has withdrawn that.\n"
    "Approve: the task goes on, and both may be applied. Reject: the task gets an error instead.\n"
)


class Detour(NamedTuple):
    """Why a step takes another way than an earlier attempt."""

    missed: str
    """The steps that it skips. An approval covers only those."""
    text: str


async def ask_first(call: CallState, detour: Detour | None = None) -> None:
    """Make sure that a person has approved the call, if it declares that or takes another way.

    Raises EffectHeld if no answer arrives in time, and EffectRejected if the call is rejected. Raises
    EffectConflict if the stored question is about a different call with the same key.
    """
    try:
        call.question = _question(call, detour)
    except OtherSecretError as error:
        call.attempt.refuse(
            Unable(f"effect {call.call.key!r} can't be compared with what was approved: {error}")
        )
        raise call.attempt.signal() from error
    if call.question is None:
        return
    attempt, key = call.attempt, call.call.key
    asked = _last_question(attempt, key)
    if call.effect is not None and call.effect.unsettled:
        if asked is not None and SHOWN in differing(question_of(asked), call.question):
            call.hold("a value that its approval showed has changed since, so it is not sent again")
        return  # An effect in doubt was approved before its first request. Its doubt policy applies now.
    if asked is None or (MarkKind.ANSWER, asked.key) not in attempt.marks.rows:
        # An answered call waits for no person, so it must not stop a body that goes on beside it.
        attempt.suspended.open(key)
        attempt.suspended.questions.add(key)
    while isinstance(outcome := await _ask(call, call.question), c.MarkStored):
        attempt.suspended.questions.add(key)
        attempt.marks.learn(outcome.mark)
        await suspend(call, "waits for an approval", partial(_is_over, call, outcome.mark))
    attempt.suspended.close(key)  # The question is answered, and nothing has been sent yet.
    if isinstance(outcome, c.Refused):
        _raise_refused(call, call.question, outcome)


async def _ask(call: CallState, question: Question) -> c.Outcome:
    attempt, key = call.attempt, call.call.key
    try:
        return await ShieldedCommit(attempt, c.Ask(attempt.fence, key, question))
    except StoreError as error:
        attempt.refuse(
            Unable(f"effect {key!r} needs an approval, but the question could not be stored: {error}")
        )
        raise


def _is_over(call: CallState, asked: MarkRow) -> bool:
    """Whether the question is answered, void or expired. The next ``Ask`` command returns which."""
    marks, until = call.attempt.marks.rows, question_of(asked).until
    expired = until is not None and until <= store_now(call.attempt)
    return expired or any((kind, asked.key) in marks for kind in (MarkKind.ANSWER, MarkKind.VOID))


def _raise_refused(call: CallState, question: Question, refused: c.Refused) -> None:
    mark = refused.mark
    if mark is not None and refused.reason is c.Refusal.REJECTED:
        raise _rejected(call.attempt, call.call.key, f"effect {call.call.key!r}", mark)
    if mark is not None and refused.reason is c.Refusal.CONFLICT:
        raise _conflict(call, differing(question_of(mark), question))
    raise stopped_by(call.attempt, refused)


def check_unchanged(call: CallState, question: Question) -> None:
    """Raise EffectConflict if a mutable argument, such as a list, has changed since the approval."""
    asked = question.fingerprints
    if (now := _sealed(call, question)) != asked:
        raise _conflict(call, [name for name in now if now[name] != asked.get(name)])


def _last_question(attempt: Attempt, key: str) -> MarkRow | None:
    return newest(lambda mark_key: attempt.marks.rows.get((MarkKind.QUESTION, mark_key)), key)


def is_rejected(attempt: Attempt, key: str) -> bool:
    """Whether a recorded rejection rules the step out. An effect in doubt follows its policy instead."""
    asked, effect = _last_question(attempt, key), attempt.journal.get(key)
    if asked is None or (effect is not None and effect.unsettled):
        return False
    answer = attempt.marks.rows.get((MarkKind.ANSWER, asked.key))
    return answer is not None and not verdict_of(answer).approved


def rejected_beside(attempt: Attempt, key: str) -> str:
    """Name the steps that a rejected one would have skipped, if that was its question."""
    asked = _last_question(attempt, key)
    return (question_of(asked).missed or "") if asked and is_rejected(attempt, key) else ""


def approved_without(attempt: Attempt, key: str) -> str | None:
    """Name the steps that a person has let this one skip, if its newest question is approved."""
    asked = _last_question(attempt, key)
    answer = None if asked is None else attempt.marks.rows.get((MarkKind.ANSWER, asked.key))
    return question_of(asked).missed if asked and answer and verdict_of(answer).approved else None


def _question(call: CallState, detour: Detour | None) -> Question | None:
    """Return the call's approval question, or None if no approval is required or was ever requested."""
    spec, arguments = call.spec, call.call.arguments
    asked, approval = _last_question(call.attempt, call.call.key), spec.approval
    is_declared = approval is not None and approval.is_needed(arguments)
    if not (asked or detour or call.unapproved or is_declared):
        return None
    prints = _sealed(call, None if asked is None else question_of(asked))
    default = Asked(("Call ", spec.name, "?"), tuple(call.call.fingerprints))
    text, not_shown = default if approval is None else approval.asked(arguments)
    question = Question(
        spec.name,
        None if spec.destination is None else named(spec.destination),
        prints,
        text=text,
        not_shown=not_shown,
        within=None if approval is None else approval.within,
        undeclared=not (is_declared or call.unapproved) and (asked is None or question_of(asked).undeclared),
    )
    return _with_detour(question, asked, f"effect {call.call.key!r}", detour)


def _with_detour(question: Question, asked: MarkRow | None, what: str, detour: Detour | None) -> Question:
    """Explain that the step is on another branch. An approval that didn't know of these steps is void."""
    known = None if asked is None else question_of(asked).missed
    if detour is None:
        if known is None:
            return question
        detour = Detour(known, _ASKED_AGAIN.format(missed=known, what=what))
    missed, (first, *others) = detour.missed, question.text
    prints = question.fingerprints | ({} if missed == known else {SHOWN: fingerprint(missed, whole=True)})
    return replace(question, fingerprints=prints, text=(detour.text + first, *others), missed=missed)


def ask_about_step(
    attempt: Attempt, key: str, task: str, what: str, detour: Detour | None, text: str = ""
) -> None:
    """Like ``ask_first``, for a step that is no effect, if it has a detour, a ``text`` or a stored question.

    It doesn't wait for the store, because the caller's own transaction may have the write lock.
    """
    asked, prints = _last_question(attempt, key), {}
    if asked is not None:
        answer, before = attempt.marks.rows.get((MarkKind.ANSWER, asked.key)), question_of(asked)
        if answer is not None and not verdict_of(answer).approved:
            raise _rejected(attempt, key, what, answer)
        is_void = (MarkKind.VOID, asked.key) in attempt.marks.rows
        if answer is not None and (detour is None or (detour.missed == before.missed and not is_void)):
            return
        prints = before.fingerprints
    elif detour is None and not text:
        return
    attempt.check_open()
    post_question(
        attempt, key, _with_detour(Question(task, None, prints, (text or "Go on?",)), asked, what, detour)
    )
    attempt.suspended.open(key)
    attempt.suspended.questions.add(key)
    attempt.end_suspended(why := f"{what} waits for an approval")
    raise EffectHeld(f"run {attempt.run_id}: {why}", effect_key=key)


def post_question(attempt: Attempt, key: str, question: Question) -> None:
    """Submit a question that is about no effect. If it is refused or answered, the store holds no run."""
    ask = c.Ask(attempt.fence, key, replace(question, undeclared=True))
    attempt.engine.post(ask, until=attempt.lease.until, resolve=lambda *_: None, chain=attempt.chain)


def open_question(attempt: Attempt, key: str) -> Question | None:
    """Return the newest question about the step, unless it is answered or void."""
    asked, marks = _last_question(attempt, key), attempt.marks.rows
    if asked is None or any((kind, asked.key) in marks for kind in (MarkKind.ANSWER, MarkKind.VOID)):
        return None
    return question_of(asked)


def _sealed(call: CallState, asked: Question | None) -> dict[str, str]:
    """Return the call's fingerprints. They equal those of ``asked`` if that question describes this call."""
    approval, arguments = call.spec.approval, call.call.arguments
    like = None if asked is None else asked.fingerprints
    prints = fingerprints(arguments, call.spec.ignore, owner=call.spec.name, whole=True)
    sealed = call.attempt.runtime.seals.whole(like, prints, call.attempt.run_id)
    if asked is not None and SHOWN in asked.fingerprints:
        sealed[SHOWN] = asked.fingerprints[SHOWN]
    if asked is not None and approval is not None and approval.may_change(arguments):
        values = approval.asked(arguments).text[1::2]
        if values != asked.text[1::2]:
            sealed[SHOWN] = fingerprint(values, whole=True)
    return sealed


def _rejected(attempt: Attempt, key: str, step: str, answer: MarkRow) -> EffectRejected:
    verdict, where = verdict_of(answer), f"{step} of run {attempt.run_id}"
    why = f": {verdict.reason}" if verdict.reason else ""
    what = "was not approved in time" if verdict.expired else f"was rejected by {answer.by}{why}"
    return EffectRejected(
        f"{where} {what}; nothing was sent, and this is final",
        run_id=attempt.run_id,
        effect_key=key,
        by=answer.by,
        reason=verdict.reason,
        expired=verdict.expired,
    )


def _conflict(call: CallState, names: list[str]) -> BaseException:
    ignores = call.attempt.task.ignore  # Other values are no reason for such a task to take a fallback.
    cure = "call the task again to ask anew" if ignores else "call the effect with those, and retry the run"
    error = EffectConflict(
        f"effect {call.call.key!r} of run {call.attempt.run_id} is not what a person was asked about: "
        f"{', '.join(names)} differ{'s' if len(names) == 1 else ''}. Nothing was sent. An approval covers "
        f"only the original arguments, so {cure}",
        run_id=call.attempt.run_id,
        effect_key=call.call.key,
        parameters=names,
    )
    return call.attempt.misuse(error) if ignores else error
