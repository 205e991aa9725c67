"""Builds the ``on_held=`` run, which the store creates in the commit that holds a run.

Only the store decides on a hold, so each end that could lead to one brings such a run. Its run key stands for
the hold's causes, because a held run may wake by itself and be held again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial

from msgspec.structs import replace

from effectlog._base.model import MarkKind, Policy
from effectlog._base.printable import listed
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.execution.outcome import declared_handler
from effectlog.codec import Codec, fingerprint
from effectlog.store import commands as c
from effectlog.store.rows import EffectRow, MarkRow, StoredRun
from effectlog.store.rules.approvals import newest, question_of
from effectlog.store.rules.holds_and_waits import doubts_that_hold
from effectlog.store.rules.undo import is_child, notice_key

_MOST_NAMED = 3


def with_notice(
    end: c.EndAttempt,
    task: TaskSpec,
    run: StoredRun,
    effects: Iterable[EffectRow],
    marks: Collection[MarkRow],
    codec: Codec,
) -> c.EndAttempt:
    """Add the task's ``on_held=`` run if this end may hold the run. Raises CodecUnavailable."""
    if task.on_held is None:
        return end
    effects = as_left_by(end, effects)
    holding = set(doubts_that_hold(effects, asked=bool(end.asks)))
    doubts = [one for one in effects if one.key in holding]
    if not (doubts or end.asks):
        return end
    questions = {mark.key: mark for mark in marks if mark.kind is MarkKind.QUESTION}
    asked = map(partial(newest, questions.get), end.asks)
    reason = listed([*dict.fromkeys([*map(_in_doubt, doubts), *map(_waits, asked)])], _MOST_NAMED)
    answers = sum(mark.kind in (MarkKind.ANSWER, MarkKind.VOID) for mark in marks)
    # The same doubts are a new hold after an operator's retry, which has cleared the run's error.
    anew = 0 if end.asks or end.delay or run.row.error else end.fence.attempt
    causes = [sorted([one.key, one.generation, one.requests] for one in doubts), [*end.asks], answers, anew]
    key = notice_key(run.row.id, fingerprint(causes))
    return replace(end, on_held=declared_handler(run, task.on_held, key, codec, reason=reason))


def as_left_by(end: c.EndAttempt, effects: Iterable[EffectRow]) -> list[EffectRow]:
    """Return the effects with the policies that the store gives them at this end."""
    undoes = end.on_dead and is_child(end.fence.run_id, end.on_dead.idempotency_key)  # It holds doubts.
    return [replace(one, policy=Policy.HOLD) if undoes or one.key in end.holds else one for one in effects]


# A reason leaves the store, as in a mail. So it has only names: keys, errors and questions show values.


def _in_doubt(effect: EffectRow) -> str:
    what = f"raised {effect.error.type}" if effect.error else "was interrupted"
    return f"effect {effect.name} {what} and is in doubt"


def _waits(asked: MarkRow | None) -> str:
    """The attempt doesn't know a question about another way that it has only just submitted."""
    question = None if asked is None else question_of(asked)
    if question is None or question.undeclared:
        return "a retry would take another way, and waits for an approval"
    return f"effect {question.effect} waits for an approval"
