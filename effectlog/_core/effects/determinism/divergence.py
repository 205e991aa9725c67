"""Acts on non-determinism, just before the request that ``divergence_rule.py`` finds to skip an earlier step.

It checks each effect that is no alert, each start or restart of a child run, and a child's return.

1. By default, effectlog warns ``another-way`` and sends. With ``on_divergence="hold"``, it holds the run
until a person decides. Without that option, a task with ``ignore=`` fails its call::

    send("a" if first else "b")
    crash()
    # Attempt 1 sends a. Attempt 2 warns, sends b.
    # With on_divergence="hold": Attempt 1 sends a. Attempt 2 is held.
    # With ignore="card": Attempt 1 sends a. Attempt 2 raises EffectConflict.

2. If a person rejects a resend, the task gets the effect's earlier error, and so takes its earlier branch.
For a new step, it gets EffectRejected::

    if not attempt_to("a", Refused):
        send("b")
    if first:
        raise LookupError("a bug")
    # With on_divergence="hold": Attempt 1 sends a, sends b. Attempt 2 is held. A person rejects. Attempt 3
    # sends nothing.

3. Concurrent work may reach its steps in any order, so a request first waits briefly for it to catch up::

    if first:
        await send_async("a")
        crash()
    await asyncio.gather(send_async("b"), send_async("a"))
    # Attempt 1 sends a. Attempt 2 sends b.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from effectlog._base.user_warnings import coded, log_warning, warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.body import running_loop, running_task
from effectlog._core.attempt.concurrent_work import POOL_DELAY, others_at_work
from effectlog._core.attempt.writes import post_mark
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.determinism.divergence_rule import MOST_NAMED, EarlierStep, Place, missed_steps
from effectlog._core.effects.determinism.earlier_steps import (
    EarlierSteps,
    branch_mark,
    run_step,
    run_steps,
)
from effectlog._core.effects.determinism.fail_over import latest_refusal, stop_if_overruled
from effectlog._core.effects.determinism.lost_answers import earlier_error
from effectlog._core.effects.determinism.tries import conflict
from effectlog._core.effects.sync_or_async import Operation, Sleep
from effectlog._core.features.approvals.ask import ask_about_step, ask_first, is_rejected
from effectlog.errors import EffectRejected
from effectlog.store import mark_forms as forms
from effectlog.store.rows import MarkRow

CURES = (
    "Make every attempt go the same way: declare a fail-over's error in final=, reverse work by undo=, keep a "
    "choice with fact(), skip no finished effect, and raise a loop's errors in an ExceptionGroup. Declare an "
    "effect that replaces nothing, such as an alert, with after_doubt=True. With "
    'on_divergence="hold", a task asks a person first'
)
_BEFORE_WARNING, _BEFORE_ASKING = 0.5, 2.0
"""Seconds that concurrent work gets to reach its next recorded step."""
_POLL = 0.005


async def check_effect(call: CallState) -> None:
    """Get any approval that the request needs, and report it if it is non-determinism.

    If a person rejects a resend, the task gets the effect's earlier error, and so takes its earlier branch.
    """
    stop_if_overruled(call)
    attempt, key, spec, effect = call.attempt, call.call.key, call.spec, call.effect
    tried = None if effect is None else (effect.attempt, effect.started_at)
    missed = [] if spec.is_harmless else await _missed(attempt, key, spec.name, tried, spec.is_async)
    asks = _to_approve(attempt, key, what := f"effect {key!r}", missed)
    if asks and effect is not None and effect.unsettled:
        call.hold(f"an earlier attempt went on to {asks}, so a resend would take another way")
    try:
        await ask_first(call, asks)
    except EffectRejected as rejected:
        if effect is None or not effect.requests or call.question is None or not call.question.missed:
            raise
        error = earlier_error(call, latest_refusal(attempt.run, effect), effect.error)
        vars(error)["__notes__"] = [f"effectlog has replayed this error, because {rejected}."]
        raise error from error.__cause__
    if missed:
        _report(attempt, key, spec.name, what, missed)


async def check_run(
    attempt: Attempt, task: str, run_key: str | None, is_async: bool, exists: Operation[bool] | None
) -> None:
    """Like ``check_effect``, before a run is started or restarted. Raises EffectRejected after a rejection.

    If ``exists`` finds the run, another caller has started it, and this one causes nothing.
    """
    key, what = run_step(task, run_key)
    earlier: EarlierSteps = attempt.journal.earlier_steps
    tried = next(filter(None, map(earlier.runs.get, run_steps(task, run_key))), None)
    missed = await _missed(attempt, key, task, tried, is_async)
    if missed and exists is not None and await exists:
        return
    _check_step(attempt, key, task, what, missed)


def check_return(attempt: Attempt) -> None:
    """Like ``check_run``, before a result goes to a calling run, whose next request depends on it."""
    earlier, task, key = attempt.journal.earlier_steps, attempt.task, "run:return"
    if earlier is not None and attempt.run.parent_id is not None:
        missed = missed_steps(earlier.intent(key, task.name, None), earlier.ahead(), strict=task.is_strict)
        _check_step(attempt, key, task.name, "the return to its calling run", missed)


def _check_step(attempt: Attempt, key: str, task: str, what: str, missed: Sequence[EarlierStep]) -> None:
    ask_about_step(attempt, key, task, what, _to_approve(attempt, key, what, missed))
    if missed:
        _report(attempt, key, task, what, missed)


async def _missed(
    attempt: Attempt, key: str, name: str, tried: Place | None, is_async: bool
) -> list[EarlierStep]:
    """Return the steps that the request would skip, once concurrent work has replayed what it can."""
    earlier: EarlierSteps = attempt.journal.earlier_steps

    def missed(*, concurrent: bool = False) -> list[EarlierStep]:
        intent = earlier.intent(key, name, tried)._replace(concurrent=concurrent)
        return missed_steps(intent, earlier.ahead(of=key), strict=attempt.task.is_strict)

    in_body = attempt.body.is_main_caller
    if tried is not None and in_body:
        earlier.resumed_at = max(earlier.resumed_at, tried)
    if not missed() or is_rejected(attempt, key):  # A rejected step is never sent, so it skips nothing.
        return []
    may_be_item = not (in_body or missed(concurrent=True))
    earlier.waiting.append(caller := running_task())
    try:
        # A retried item of a pool would wait in vain, because it keeps its place meanwhile.
        if not (may_be_item and (tried or earlier.has_queue) and _has_company(attempt)):
            while (found := missed()) and _may_catch_up(attempt, is_async):
                await Sleep(attempt, _POLL)
                attempt.check_open()
            if not (found and may_be_item and _seems_queued(attempt)):
                return found
        earlier.has_queue = True
        return []
    finally:
        earlier.waiting.remove(caller)


def _has_company(attempt: Attempt) -> bool:
    """Whether other work may still reach a step. Any bound call counts, because a pool hides its queue."""
    idle = [*attempt.journal.earlier_steps.waiting, *attempt.suspended.callers()]
    return attempt.body.bound_calls > 0 or others_at_work(attempt, idle)


def _seems_queued(attempt: Attempt) -> bool:
    """Whether other work is outside any effect call, where it may be waiting for this call's place."""
    in_calls = [call.caller for call in list(attempt.calls.in_flight.values()) if call.caller]
    return others_at_work(attempt, [*attempt.journal.earlier_steps.waiting, *in_calls])


def _may_catch_up(attempt: Attempt, is_async: bool) -> bool:
    if not is_async and running_loop() is not None:
        return False  # The wait would block the other work.
    waited: float = attempt.journal.earlier_steps.stalled_for()
    if waited < POOL_DELAY and not attempt.body.is_main_caller:
        return True  # The body may be about to start more work.
    limit = _BEFORE_ASKING if attempt.task.is_strict else _BEFORE_WARNING
    return waited < limit and _has_company(attempt)


def _named(steps: Sequence[EarlierStep]) -> str:
    return ", ".join(step.what for step in steps[:MOST_NAMED]) + (" and more" if steps[MOST_NAMED:] else "")


def _to_approve(attempt: Attempt, key: str, what: str, missed: Sequence[EarlierStep]) -> str | None:
    """Name the missed steps if a person decides. Otherwise a task with ``ignore=`` stops here."""
    if missed and attempt.task.holds_divergence:
        return _named(missed)
    if missed and attempt.task.ignore:
        raise conflict(attempt, key, what, _named(missed), missed[0].key)
    return None


def _report(attempt: Attempt, key: str, name: str, what: str, missed: Sequence[EarlierStep]) -> None:
    """Warn at the user's line the first time. Log later cases, because those runs may pay twice too."""
    task, extra = attempt.task, attempt.extra | {"effect_key": key}
    message = (
        f"run {attempt.run_id} of task {task.name} takes another way: it goes on to {what}, although an "
        f"earlier attempt may have applied {_named(missed)}, so both may happen. "
        + ("A person has approved that" if task.holds_divergence else CURES)
    )
    if not task.holds_divergence and attempt.runtime.is_first("another way", task.name, name):
        warn("another-way", message, None if attempt.body.is_caller else task.function, **extra)
    else:
        log_warning(coded("another-way", message), extra)
    attempt.journal.earlier_steps.note_reported(key)
    evidence = json.dumps([what, missed[0].what, missed[0].key])
    post_mark(attempt, branch_mark(attempt, forms.DIVERGED, key, evidence=evidence))


class Divergence(NamedTuple):
    """A step that went ahead on another branch, and the first step that it skipped."""

    key: str
    step: str
    missed: str
    missed_key: str
    passed: bool
    """Whether an earlier attempt went on in an ``except`` or ``finally`` block for this step's error."""


def divergences(marks: Sequence[MarkRow]) -> list[Divergence]:
    handled = {key for (_, key), mark in forms.FOLLOWED.find(marks) if mark.by}
    return [
        Divergence._make([key, *json.loads(mark.evidence or ""), key in handled])
        for (_, key), mark in forms.DIVERGED.find(marks)
    ]
