"""Decides, after a task's error, which effects its retry sends again, and when to ask (rules 3, 4 and 8).

If the task went on to a fallback, a resend pays twice. If it only went on to other work, a replay drops the
effect. The journal can't tell which it was, so the error that ends the attempt decides.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import filterfalse, takewhile

from effectlog._base.error_info import passed_on
from effectlog._base.internals.handlers import raised_by_task_group
from effectlog._base.model import AttemptOutcome, EffectState
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.writes import branch_mark, post_mark, post_note
from effectlog._core.decorators.registry import specs_named
from effectlog._core.effects.determinism.detours import ask_to_resend, may_ask_to_resend
from effectlog._core.effects.determinism.earlier_steps import EarlierSteps
from effectlog._core.effects.determinism.fail_over import CaughtErrors, Failure, LaterStep, Step
from effectlog._core.effects.determinism.fallbacks import is_time_limit, raisers
from effectlog._core.effects.determinism.harmless import is_alert, is_harmless
from effectlog._core.effects.error_fields import as_raised
from effectlog._core.flow import keys_known_to, knowing
from effectlog.store import mark_forms as forms

LATE = 10
"""The attempts before a late question: about eight minutes for a patient task. An outage may end by then."""
_FIRST_PAUSE = 60.0


class _Later:
    """What some steps mean for the errors before them. It keeps maxima, because a loop has many of each."""

    def __init__(self, steps: Sequence[LaterStep]) -> None:
        self.steps = steps
        self._horizon = max((one.known.horizon for one in steps), default=0)
        self.handled = {key for one in steps for key in one.handled}
        self._known = {*self.handled, *keys_known_to(one.known for one in steps)}
        self._last = {one.step.name: one.at for one in steps}

    def follow(self, error: Failure, *, but: Iterable[str] = ()) -> bool:
        """Whether one has begun since the error, other than a call of these effects or tasks."""
        return any(self._last[name] > error.at for name in self._last.keys() - but)

    def may_know_of(self, error: Failure) -> bool:
        return error.at < self._horizon or error.step.key in self._known


class Resends:
    """The errors of an attempt that has failed with ``error``."""

    def __init__(self, attempt: Attempt, error: BaseException) -> None:
        self._attempt, self._error = attempt, error
        self._caught: CaughtErrors = attempt.errors.caught
        self._earlier: EarlierSteps | None = attempt.journal.earlier_steps
        self._named = cache(specs_named)
        behind = passed_on([error], context=True)
        self._raised = self._raisers(passed_on([error], context=False))
        self._behind = self._raisers(behind)
        """Also the errors in whose handlers the task has raised another, which may have had a fallback."""
        # A task group raises whatever escapes its tasks, which asks for nothing.
        groups = (one for one in behind if isinstance(one, BaseExceptionGroup))
        self._grouped = self._raisers(passed_on(filterfalse(raised_by_task_group, groups), context=True))
        applied = [one for one in self._caught.steps if self._may_be_applied(one.step)] + self._unreached()
        self._all = _Later(applied)
        self._binding = _Later([one for one in applied if not self._is_harmless(one.step)])
        self._doubts = _Later([one for one in self._binding.steps if self._is_in_doubt(one.step.key)])
        self.replayed = {key: one for key, one in self._caught.failures.items() if self._is_recorded(one)}
        """The errors that the next attempt would replay."""
        self._waiting: set[str] = set()
        """The items of a group that wait until a later doubt is settled, which may be their fallback's."""
        self._has_lifted = False

    def _raisers(self, errors: Sequence[BaseException]) -> set[str]:
        given_up = self._attempt.calls.given_up if any(map(is_time_limit, errors)) else ()
        return {*raisers(self._attempt, errors), *given_up} & self._caught.failures.keys()

    def _may_be_applied(self, step: Step) -> bool:
        if (effect := self._attempt.journal.get(step.key)) is None:
            return not step.is_effect
        # A model request without an answer has replaced nothing, even if it was billed.
        return effect.state is not EffectState.FAILED and not (step.only_asks and effect.unsettled)

    def _is_harmless(self, step: Step) -> bool:
        effect, marks = self._attempt.journal.get(step.key), self._attempt.marks.rows
        return step.is_harmless or (effect is not None and is_harmless(marks, effect, self._named))

    def _is_in_doubt(self, key: str) -> bool:
        effect = self._attempt.journal.get(key)
        return key in self._caught.runs_in_doubt or (effect is not None and effect.unsettled)

    def _is_recorded(self, error: Failure) -> bool:
        marks, effect = self._attempt.marks, self._attempt.journal.get(error.step.key)
        if error.run_id is not None:
            return not marks.is_unrecorded(error.run_id) and error.run_id not in marks.lifted
        return error.step.key in self._caught.recorded and effect is not None and not effect.settled_for_good

    def _unreached(self) -> list[LaterStep]:
        """Return the steps that earlier attempts took after a replayed error, and that this one hasn't."""
        old = self._caught.failures.keys() - self._caught.new
        if self._earlier is None or not old:
            return []
        marks = [(key, mark) for (_, key), mark in forms.FOLLOWED.find(self._attempt.run.marks) if key in old]
        known, handled = knowing(key for key, _ in marks), frozenset(key for key, mark in marks if mark.by)
        ahead = self._earlier.ahead_of(old)
        steps = (Step(one.key, one.what, one.name, is_harmless=one.is_harmless) for one in ahead)
        return [LaterStep(step, math.inf, known, handled) for step in steps]

    # --- which errors are no longer replayed ---------------------------------------------------

    def lift(self) -> bool:
        """Record which effects are sent again. Return whether the attempt counts against ``max_attempts``.

        It doesn't if it has only ended with an old error that is now lifted, because the destination may be
        back. A new error that stays replayed does count, or two effects could fail by turns for ever.
        """
        if self._lacked_class():
            return False
        attempt, failures = self._attempt, self._caught.failures
        free = {key for key, one in self.replayed.items() if not self._all.follow(one)}
        excused = self._excused() - free
        for key in sorted(excused):
            if key in self.replayed or self._all.follow(failures[key]):
                post_mark(attempt, branch_mark(attempt, forms.COLLECTED, key))
        is_batch = not self._behind or (self._raised & self.replayed.keys()) - free - excused
        lifted = (free | excused | self._to_check(free | excused)) & self.replayed.keys()
        for key in sorted(lifted):
            self._caught.recorded.pop(key, None)
            self._caught.mark(key, "lifted", evidence=self.replayed.pop(key).run_id)
        self._has_lifted = bool(lifted)
        for key, error in self.replayed.items():
            if key in self._raised or (is_batch and self._is_in_loop(error)):
                post_note(attempt, forms.WANTED.id(key))
        is_old = (lifted & self._behind) - self._caught.new
        return not is_old or not self._caught.new.isdisjoint(self.replayed)

    def _lacked_class(self) -> bool:
        """Whether a replayed error's class has appeared too late, as botocore's does in the except clause."""
        for error in passed_on([self._error], context=False):
            for key in raisers(self._attempt, [error]) - self._caught.new:
                values = [mark.value for mark in self._caught.recorded.get(key, ()) if mark.value]
                names = {type(as_raised(one, self._attempt.runtime.codec, None)).__name__ for one in values}
                if names and type(error).__name__ not in names:
                    return True
        return False

    def _excused(self) -> set[str]:
        """Return the steps that are sent again unasked, although later steps may have been applied."""
        failures, later, found = self._caught.failures, self._binding, set()
        items = {failures[key].step.name for key in self._grouped}
        # ``gather`` raises only the first of its errors. A handler's steps may concern the others too.
        unhandled = (failures[key] for key in self._behind - later.handled)
        siblings = {one.step.name for one in unhandled if not one.in_body}
        approved, newest = self._approved()
        for key, error in failures.items():
            is_wanted = key in self._behind or (error.step.name in siblings and not error.in_body)
            is_wanted |= error.step.only_asks and not self._behind  # To ask a model again costs only money.
            if (is_wanted and not later.may_know_of(error)) or newest <= approved.get(key, -1):
                found.add(key)
            elif key in self._grouped and key not in later.handled and not later.follow(error, but=items):
                waits = self._doubts.follow(error) and not self._is_in_doubt(key)
                (self._waiting if waits else found).add(key)
        return found

    def _approved(self) -> tuple[dict[str, int], float]:
        """Return the attempt up to which each resend is approved, and the latest with any other step."""
        if self._earlier is None or not (approved := self._earlier.approved):
            return {}, math.inf
        others = (one.step.key for one in self._binding.steps if one.step.key not in approved)
        return approved, max(map(self._earlier.attempt_of, others), default=0)

    def _to_check(self, settled: set[str]) -> set[str]:
        """Return the raised errors whose resend ``divergence.py`` checks. ``ask`` covers the others."""
        attempt, left = self._attempt, self.replayed.keys() - settled - self._waiting
        effects = [attempt.journal[key] for key in left & self._behind if key in attempt.journal]
        alerts = {effect.key for effect in effects if is_alert(attempt.marks.rows, effect)}
        if attempt.task.fails_divergence:
            return alerts
        runs = {key for key in left & self._raised if self.replayed[key].run_id}
        is_batch = sum(key in self._raised or self._is_in_loop(self.replayed[key]) for key in left) > 1
        alone = set() if is_batch else {key for key in left & self._raised if not self._is_in_doubt(key)}
        return alerts | runs | alone

    def _is_in_loop(self, error: Failure) -> bool:
        is_alike = not self._binding.follow(error, but=[error.step.name])
        return is_alike and error.step.key not in self._binding.handled

    # --- a run that makes no progress ----------------------------------------------------------

    def _idle_attempts(self) -> int:
        """Count the attempts since the last request or wait, if this one leaves the next nothing to send."""
        attempt, marks = self._attempt, self._attempt.marks.rows
        if self._has_lifted or self._earlier is None:
            return 0
        effects = [effect for effect in attempt.journal.values() if not is_alert(marks, effect, self._named)]
        if self._caught.new - (attempt.journal.keys() - {effect.key for effect in effects}):
            return 0
        waits = (one.number for one in attempt.run.attempts if one.outcome is AttemptOutcome.WAITED)
        return attempt.fence.attempt - max((1, *waits, *(effect.attempt for effect in effects)))

    def ask(self, *, is_last: bool) -> float | None:
        """Submit the question about replayed errors if it is due. Return the seconds until the next try.

        The run is held, but tries again more and more rarely. The cause may be an outage of something else.
        """
        attempt, idle = self._attempt, self._idle_attempts()
        # An approval would resend no effect that lacks a key. Its doubt must be resolved first.
        left_out = self._caught.new | attempt.errors.not_resent.keys()
        old = {key: one for key, one in self.replayed.items() if key not in left_out}
        if not old or not may_ask_to_resend(attempt):
            return None
        before = [one for one in attempt.run.attempts if one.number < attempt.fence.attempt]
        failed = sum(1 for _ in takewhile(lambda one: one.error is not None, reversed(before)))
        is_last &= not attempt.task.by_caller
        # A run that a bug fails should end as failed. A person who retries it wants it finished.
        is_late = idle >= LATE or (idle > 0 and is_last and self._was_retried())
        in_loop = {key for key, one in old.items() if self._is_in_loop(one)} - self._waiting
        wanted = (old.keys() & self._raised) - (set() if is_last or failed >= LATE else self._waiting)
        if not (is_late or wanted or (in_loop and idle and failed)):
            return None
        errors = [one for key, one in old.items() if is_late or key in wanted | in_loop]
        first = min(one.at for one in errors)
        steps = self._binding.steps or self._all.steps
        later = {one.step.key: one.step.what for one in steps if one.at > first}
        held = ask_to_resend(
            attempt,
            [(one.step.key, one.step.what, one.run_id) for one in errors],
            [(what, self._is_in_doubt(key)) for key, what in later.items()],
            type(self._error).__name__,
            in_loop=all(map(self._is_in_loop, errors)),
        )
        return _FIRST_PAUSE * 2.0 ** min(held, 20)

    def _was_retried(self) -> bool:
        """Whether the run has failed before. A retry resets its count of errors, and so does a wait."""
        outcomes = [one.outcome for one in reversed(self._attempt.run.attempts)]
        since_wait = takewhile(lambda outcome: outcome is not AttemptOutcome.WAITED, outcomes)
        counted = sum(outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT) for outcome in since_wait)
        return counted > self._attempt.run.row.errors

    def is_hopeless(self) -> bool:
        """Whether the task raises an error that each retry would replay, because no person can be asked."""
        is_stuck = (self._raised & self.replayed.keys()) - self._caught.new and self._idle_attempts()
        return bool(is_stuck) and not may_ask_to_resend(self._attempt)

    def kept_failures(self) -> list[Failure]:
        """Return the inner runs' old errors that the body has raised or, as a batch, counted."""
        old = (one for key, one in self.replayed.items() if one.run_id and key not in self._caught.new)
        return [one for one in old if one.step.key in self._behind or not self._behind]
