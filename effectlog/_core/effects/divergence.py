"""Warns, or asks a person, before a later attempt takes another way than an earlier one.

``earlier_steps.py`` has the steps that the attempt hasn't come past, and ``divergence_rule.py`` decides which
of them count. A first attempt never comes here.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from typing import NamedTuple

from effectlog._base.user_warnings import warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.body import running_loop, running_task
from effectlog._core.attempt.concurrent_work import POOL_DELAY, others_at_work
from effectlog._core.attempt.writes import post_mark
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.divergence_rule import MOST_NAMED, Place, Step, missed_steps
from effectlog._core.effects.earlier_steps import EarlierSteps, run_step, way_mark, way_marks
from effectlog._core.effects.fail_over import latest_refusal
from effectlog._core.effects.lost_answers import earlier_error
from effectlog._core.effects.sync_or_async import Operation, Sleep
from effectlog._core.features.approvals.ask import ask_before_run, ask_first
from effectlog.errors import EffectRejected
from effectlog.store.rows import MarkRow

logger = logging.getLogger("effectlog")

CURES = (
    "Make every attempt go the same way: declare a fail-over's error in final=, reverse work by undo=, keep a "
    "choice with fact(), and raise a loop's errors in an ExceptionGroup. Declare an effect that replaces "
    'nothing, such as an alert, with after_doubt=True. With on_divergence="hold", a task asks a person first'
)
_CATCH_UP = 2.0
"""Seconds that concurrent work gets to reach its next recorded step, before a person is asked."""
_POLL = 0.005


async def check_effect(call: CallState) -> None:
    """Get any approval that the request needs, and report it if it takes another way.

    If a person rejects a resend, the task gets the effect's earlier error, and so goes its earlier way.
    """
    attempt, key, spec, effect = call.attempt, call.call.key, call.spec, call.effect
    tried = None if effect is None else (effect.attempt, effect.started_at)
    missed = [] if spec.after_doubt else await _missed(attempt, key, spec.name, tried, spec.is_async)
    asks = _to_approve(attempt, missed)
    if asks and effect is not None and effect.unsettled:
        call.hold(f"an earlier attempt went on to {asks}, so after a resend both may have happened")
    try:
        await ask_first(call, asks)
    except EffectRejected as rejected:
        if effect is None or not effect.requests or call.question is None or not call.question.missed:
            raise
        error = earlier_error(call, latest_refusal(attempt.run, effect), effect.error)
        vars(error)["__notes__"] = [f"effectlog has replayed this error, because {rejected}."]
        raise error from error.__cause__
    if missed:
        _report(attempt, key, spec.name, f"effect {key!r}", missed)


async def check_run(
    attempt: Attempt, task: str, run_key: str | None, is_async: bool, exists: Operation[bool] | None
) -> None:
    """Like ``check_effect``, before a run is started or restarted. Raises EffectRejected after a rejection.

    If ``exists`` finds the run, another caller has started it, and this one causes nothing.
    """
    key, what = run_step(task, run_key)
    earlier: EarlierSteps = attempt.journal.earlier_steps
    missed = await _missed(attempt, key, task, earlier.runs.get(key), is_async)
    if missed and exists is not None and await exists:
        return
    ask_before_run(attempt, key, task, what, _to_approve(attempt, missed))
    if missed:
        _report(attempt, key, task, what, missed)


async def _missed(attempt: Attempt, key: str, name: str, tried: Place | None, is_async: bool) -> list[Step]:
    """Return the steps that the request would overtake, once concurrent work has replayed what it can."""
    earlier: EarlierSteps = attempt.journal.earlier_steps
    strict, in_body = attempt.task.holds_divergence, attempt.body.is_main_caller

    def missed(*, concurrent: bool = False) -> list[Step]:
        intent = earlier.intent(key, name, tried)._replace(concurrent=concurrent)
        return missed_steps(intent, earlier.ahead(), strict=strict)

    def has_company() -> bool:
        idle = [*earlier.waiting, *attempt.resting.callers()]
        return attempt.body.bound_calls > 0 or others_at_work(attempt, idle)

    def may_catch_up() -> bool:
        if (waited := earlier.stalled_for()) < POOL_DELAY:
            return not in_body or has_company()  # The body may be about to start more work.
        return strict and waited < _CATCH_UP and has_company()

    if tried is not None and in_body:
        earlier.resumed_at = max(earlier.resumed_at, tried)
    may_wait = is_async or running_loop() is None  # Otherwise the wait would block that work.
    earlier.waiting.append(caller := running_task())
    try:
        while (found := missed()) and may_wait and may_catch_up():
            await Sleep(attempt, _POLL)
            attempt.check_open()
        return found and missed(concurrent=not in_body and has_company())
    finally:
        earlier.waiting.remove(caller)


def _named(steps: Sequence[Step]) -> str:
    return ", ".join(step.what for step in steps[:MOST_NAMED]) + (" and more" if steps[MOST_NAMED:] else "")


def _to_approve(attempt: Attempt, missed: Sequence[Step]) -> str | None:
    return _named(missed) if missed and attempt.task.holds_divergence else None


def _report(attempt: Attempt, key: str, name: str, what: str, missed: Sequence[Step]) -> None:
    """Warn at the user's line the first time. Log later cases, because those runs may pay twice too."""
    task, extra = attempt.task, attempt.extra | {"effect_key": key}
    message = (
        f"run {attempt.run_id} of task {task.name} takes another way: it starts {what}, although an earlier "
        f"attempt went on to {_named(missed)}, so both may happen. "
        + ("A person has approved that" if task.holds_divergence else CURES)
    )
    if not task.holds_divergence and attempt.runtime.is_first("another way", task.name, name):
        warn(message, None if attempt.body.is_caller else task.function, **extra)
    else:
        logger.warning("effectlog: %s", message, extra=extra)
    attempt.journal.earlier_steps.note_reported(key)
    evidence = json.dumps([what, missed[0].what, missed[0].key])
    post_mark(attempt, way_mark(attempt, "diverged", key, evidence=evidence))


class Divergence(NamedTuple):
    """A step that went ahead on another way, and the first step that it missed."""

    key: str
    step: str
    missed: str
    missed_key: str
    passed: bool
    """Whether an earlier attempt went on in an ``except`` or ``finally`` block for this step's error."""


def divergences(marks: Sequence[MarkRow]) -> list[Divergence]:
    handled = {key for key, _, mark in way_marks(marks, "followed") if mark.by}
    return [
        Divergence._make([key, *json.loads(mark.evidence or ""), key in handled])
        for key, _, mark in way_marks(marks, "diverged")
    ]
