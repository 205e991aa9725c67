"""Replays a refusal that the task has caught, so that a fail-over pays only one provider.

1. If the task catches a refusal and goes on to another step, effectlog records the error ahead of that step.
Later attempts get the error in place of a request, so they take the same branch::

    try:
        send("a", Refused)
    except Refused:
        send("b")
    crash()
    # Attempt 1 sends a, sends b. Attempt 2 sends nothing.

2. An alert is no such step, because it replaces nothing. So the retry sends the effect again::

    if not attempt_to("a", Refused):
        alert()
    crash()
    # Attempt 1 sends a, sends alert. Attempt 2 sends a.

3. Nor is a repeat of the same effect. If a step follows several refusals, all are replayed::

    if not any(attempt_to("a", Refused, Refused) for _ in range(2)):
        send("b")
    crash()
    # Attempt 1 sends a, sends a, sends b. Attempt 2 sends nothing.

If an attempt ends with an error, ``fail_over_rule.py`` decides which of its refusals are still replayed. A
child run's error is recorded ahead of the task's next step too, by ``attempt/writes.py``, and always stays.

A journal may show a request after these records. If that request, or a person, may have had the effect
applied, its refusals are *overruled*: a replay would make the fallback pay as well.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import defaultdict, deque
from collections.abc import Container, Iterator
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from effectlog._base.error_info import text_of, with_causes
from effectlog._base.internals.callers import users_site
from effectlog._base.model import EffectState
from effectlog._base.stored_phrases import TO_EFFECT
from effectlog._base.user_warnings import logger
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.body import running_task
from effectlog._core.attempt.receipt import Receipt
from effectlog._core.attempt.writes import post_mark
from effectlog._core.context import in_task_body
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.determinism.earlier_steps import branch_mark
from effectlog._core.effects.determinism.fail_over_rule import Decision, Failure, LaterStep, decide
from effectlog._core.effects.determinism.fallbacks import handled_error
from effectlog._core.effects.determinism.lost_answers import encoded
from effectlog._core.effects.error_fields import as_raised
from effectlog._core.effects.loaded_rows import loaded
from effectlog._core.effects.sync_or_async import Sleep
from effectlog.errors import EffectLogError
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow, MarkRow, StoredRun

# --- The marks ----------------------------------------------------------------------------------------------


def _place(mark: MarkRow) -> tuple[int, ...]:
    """Return the attempt that wrote the mark, and its position in that attempt."""
    return tuple(map(int, (forms.REFUSAL.fields(mark.kind, mark.key) or ())[:2]))


def _led_to_run_or_signal(mark: MarkRow) -> bool:
    """Whether the task went on to a run or a signal, of which the journal's effects say nothing."""
    return not (mark.evidence or "").startswith(TO_EFFECT)


def _marks(run: StoredRun) -> list[tuple[str, MarkRow]]:
    marks = [(key, mark) for (_, _, key), mark in forms.REFUSAL.find(run.marks)]
    return sorted(marks, key=lambda found: _place(found[1]))


def latest_refusal(run: StoredRun, effect: EffectRow) -> bytes | None:
    """Return the encoded error of the effect's latest request, if that was a recorded refusal."""
    own = (mark for key, mark in reversed(_marks(run)) if key == effect.key and mark.by == "raised")
    return next((mark.value for mark in own if _place(mark)[0] == effect.attempt), None)


def _still_replayed(run: StoredRun) -> Iterator[tuple[EffectRow, list[MarkRow], bool]]:
    """Yield each effect that has refusals, their marks, and whether it has been sent since."""
    found: dict[str, list[MarkRow]] = defaultdict(list)
    last_attempt = {}
    for key, mark in _marks(run):
        last_attempt[key] = _place(mark)[0]
        if mark.by == "raised":
            found[key].append(mark)
        elif mark.by == "lifted":
            found.pop(key, None)
    for effect in run.effects:
        if effect.key in found:
            yield effect, found[effect.key], effect.attempt > last_attempt[effect.key]


def recorded_refusals(run: StoredRun) -> dict[str, list[MarkRow]]:
    """Return the marks of the errors that the next attempt replays, by effect key. Omit overruled ones."""
    return {
        effect.key: marks
        for effect, marks, sent_since in _still_replayed(run)
        if effect.state is EffectState.FAILED
        or (not sent_since and (effect.unsettled or not effect.resolved_by))
    }


# --- An attempt's errors and steps --------------------------------------------------------------------------

_creating = threading.Lock()
_MARGIN, _LONGEST_WAIT = 0.1, 600.0
"""Seconds added to the time that an earlier attempt's retry loop took, and the limit of that sum."""


def load_refusals(attempt: Attempt) -> None:
    """Prepare the attempt to replay what earlier attempts have recorded."""
    if refused := {effect.key for effect, _, _ in _still_replayed(attempt.run)}:
        recorded = recorded_refusals(attempt.run)
        attempt.errors.refusals = CaughtErrors(attempt, recorded, overruled=refused - recorded.keys())


def stop_if_overruled(call: CallState) -> None:
    """Stop the request of an effect with overruled refusals, because its fallback may have paid already."""
    attempt, key = call.attempt, call.call.key
    if attempt.errors.refusals is None or key not in attempt.errors.refusals.overruled:
        return
    if attempt.journal[key].unsettled:
        why = "an older effectlog sent it after the task had gone on without it, so a resend may pay twice"
        call.hold(why)
    attempt.release_when_quiet()  # It has just proved not applied, so the next attempt replays the refusal.
    raise attempt.signal()


def is_replayed_next(attempt: Attempt, key: str) -> bool:
    """Whether the effect's next call gets a recorded refusal."""
    return attempt.errors.refusals is not None and bool(attempt.errors.refusals.to_replay.get(key))


def note_error(call: CallState, error: Exception) -> object:
    """Note an error that an effect call is about to raise.

    The raising frame must keep the result in a variable. The error is then known as long as its traceback
    exists, and no longer, so that a caught error doesn't keep the files or connections of its frames open.
    """
    attempt = call.attempt
    if attempt.stop is not None:
        return None
    if attempt.journal.earlier_steps is not None and call.effect is not None and call.effect.unsettled:
        attempt.journal.earlier_steps.note_doubt(call.call.key)
    with _creating:
        attempt.errors.refusals = refusals = attempt.errors.refusals or CaughtErrors(attempt, {})
    return refusals.note_error(call, error, None)


def note_step(attempt: Attempt, what: str) -> list[c.Mark]:
    """Submit the new refusals ahead of a run or a wait that may replace them. Return their marks."""
    refusals: CaughtErrors | None = attempt.errors.refusals
    return refusals.note_step(what, None) if refusals is not None and in_task_body() else []


def _is_reached_and_open(call: CallState) -> bool:
    """Whether the attempt has reached an effect that a later attempt could send."""
    effect, earlier = call.effect, call.attempt.journal.earlier_steps
    return not (effect is None or effect.settled_for_good or (earlier and earlier.is_ahead(effect.key)))


@dataclass(slots=True, weakref_slot=True)
class _Raised:
    error: BaseException
    failure: Failure
    mark: MarkRow | None
    """The record from which the error was rebuilt."""


class CaughtErrors:
    """One attempt's failures and steps. An attempt has it only after an error or with a recorded refusal."""

    def __init__(
        self, attempt: Attempt, recorded: dict[str, list[MarkRow]], overruled: Container[str] = ()
    ) -> None:
        self._attempt = attempt
        self._lock, self._numbers = threading.RLock(), itertools.count(1)
        self.to_replay = {key: deque(marks) for key, marks in recorded.items()}
        self._recorded = recorded
        """The effects whose refusals the next attempt would replay, with earlier attempts' marks."""
        self.overruled = overruled
        """The effects whose refusals aren't replayed, because they may have been applied since."""
        self._reached: set[str | None] = set()
        """The descriptions of this attempt's steps."""
        self._waited: set[str] = set()
        """The effects that have had their one extra replay."""
        self._new: dict[str, list[bytes | None]] = {}
        """The encoded refusals that no step has followed yet."""
        self._first: dict[str, Failure] = {}
        self._steps: list[LaterStep] = []
        self._raised: WeakValueDictionary[int, _Raised] = WeakValueDictionary()
        """By the error's id."""
        self._latest: _Raised | None = None
        """Keeps the entry that is most likely needed, even if the task drops the traceback."""
        self._timeouts: dict[str, Failure] = {}
        """By their texts, because asyncio passes on only a copy of a thread's TimeoutError."""
        self._unfollowed: dict[int, str] = {}
        """The keys of the failures that may be sent again, and that no step has followed yet."""
        self._of_task: WeakKeyDictionary[asyncio.Task[Any], list[int]] = WeakKeyDictionary()
        self.ending: list[Failure] = []

    async def before_call(self, call: CallState) -> None:
        """Record the refusals that this call follows. Raise the effect's next recorded one, if it has any."""
        attempt, key, effect = self._attempt, call.call.key, call.effect
        settled = effect is not None and effect.settled_for_good
        self._reached.add(what := f"{TO_EFFECT}{key!r}")
        if not (call.spec.after_doubt or (settled and key in attempt.calls.called)):
            self.note_step(what, key)
        if effect is None or key not in self.to_replay or (mark := await self._next_mark(effect)) is None:
            return
        attempt.calls.called.add(key)
        attempt.observer.replayed(effect)
        error = as_raised(mark.value, attempt.runtime.codec, effect.error)
        vars(error)["__notes__"] = [
            f"effectlog has replayed this error of effect {key!r}, because the task went on to {mark.evidence}."
        ]
        await loaded(attempt, vars(error))
        _noted = self.note_error(call, error, mark)
        raise error

    async def _next_mark(self, effect: EffectRow) -> MarkRow | None:
        """Return the refusal to replay now, or None once the effect's own record decides again."""
        attempt, key, last = self._attempt, effect.key, self._recorded[effect.key][-1]
        with self._lock:
            if marks := self.to_replay.get(key):
                return marks.popleft()
        unsent = effect.state is EffectState.FAILED and not effect.final
        if unsent and last.evidence not in self._reached and key not in self._waited:
            # The earlier attempt had failed over by now. Replays are fast, so a retry loop with a deadline
            # still has time, and would send. So take as long as before, and replay the error once more.
            self._waited.add(key)
            began = [one.started_at for one in attempt.run.attempts if one.number == _place(last)[0]]
            await Sleep(attempt, min(last.at - max([effect.started_at, *began]) + _MARGIN, _LONGEST_WAIT))
            attempt.check_open()
            return last
        if self.to_replay.pop(key, None) is not None and not effect.settled_for_good:
            self._mark(key, "sent")
        return None

    def note_error(self, call: CallState, error: BaseException, mark: MarkRow | None) -> _Raised:
        key = call.call.key
        fields = encoded(call, error) if call.not_applied else None  # The task's handler may change it.
        with self._lock:
            if call.not_applied:
                self._new.setdefault(key, []).append(fields)
            in_body = self._attempt.body.is_main_caller
            failure = Failure(next(self._numbers), key, in_body, mark is not None, site=users_site())
            self._first.setdefault(key, failure._replace(of_model=call.spec.only_asks))
            if mark is None and _is_reached_and_open(call):
                self._unfollowed[failure.at] = key
                if (task := running_task()) is not None:
                    self._of_task.setdefault(task, []).append(failure.at)
            if type(error) is TimeoutError and not failure.in_body:
                self._timeouts[text_of(error)] = failure
            raised = self._latest = self._raised[id(error)] = _Raised(error, failure, mark)
        return raised

    def _failure_of(self, error: BaseException | None) -> Failure | None:
        if (raised := self._raised.get(id(error))) is not None:
            return raised.failure
        return self._timeouts.get(text_of(error)) if type(error) is TimeoutError else None

    def note_step(self, what: str, key: str | None) -> list[c.Mark]:
        attempt = self._attempt
        handled = handled_error(attempt)
        with self._lock:
            known = map(self._failure_of, () if handled is None else with_causes(handled))
            handles = [failure.at for failure in known if failure is not None]
            in_body = attempt.body.is_main_caller
            step = LaterStep(next(self._numbers), key, in_body, handles, site=users_site())
            self._steps.append(step)
            marks = self._mark_followed(step)
            self._reached.add(what)
            self._latest = None
            for refused in [other for other in self._new if other != key]:  # A repeat replaces nothing.
                errors, effect = self._new.pop(refused), attempt.journal[refused]
                if not effect.settled_for_good:
                    marks += [self._mark(refused, "raised", fields, what) for fields in errors]
                    self._recorded.setdefault(refused, [])
        return marks

    def _mark_followed(self, step: LaterStep) -> list[c.Mark]:
        """Record which errors the step may be a reaction to. A sibling's step is none."""
        attempt, marks = self._attempt, []
        own = self._of_task.pop(task, []) if (task := running_task()) else []
        for at in [*self._unfollowed] if step.in_body else [*step.handles, *own]:
            if (key := self._unfollowed.pop(at, step.key)) and key != step.key:
                by = "handler" if at in step.handles else None
                marks.append(branch_mark(attempt, forms.FOLLOWED, key, by=by))
                post_mark(attempt, marks[-1])
        return marks

    def _mark(self, key: str, event: str, value: bytes | None = None, step: str | None = None) -> c.Mark:
        attempt = self._attempt
        identity = forms.REFUSAL.id(attempt.fence.attempt, next(self._numbers), key)
        mark = c.Mark(attempt.run_id, *identity, value, by=event, evidence=step, fence=attempt.fence)
        # The step may write nothing that would wait for the mark, as in a replay or after an early signal.
        attempt.journal.unconfirmed = receipt = Receipt(
            "a step after a not_applied= error", attempt.task.function
        )
        post_mark(attempt, mark, receipt)
        return mark

    # --- the attempt's end ---------------------------------------------------------------------

    def note_end(self, error: BaseException | None) -> None:
        """Find the failures behind the body's error, while its unfinished calls are still under way."""
        self.ending, self._latest = self._behind(error, set()), None

    def _behind(self, error: BaseException | None, seen: set[int]) -> list[Failure]:
        """Return the failures that the error is or wraps, but not the earlier ones in their contexts."""
        if error is None or id(error) in seen:
            return []
        seen.add(id(error))
        if (raised := self._raised.get(id(error))) is not None and self._lacked_class(raised):
            return [raised.failure._replace(key="")]  # The task would have caught the right class.
        if (failure := self._failure_of(error)) is not None:
            return [failure]
        if self._is_interruption(error):
            return [Failure(next(self._numbers), "")]
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        found = [
            failure._replace(grouped=True) for member in members for failure in self._behind(member, seen)
        ]
        if found := found or self._behind(error.__cause__, seen):
            return found
        earlier = self._behind(error.__context__, seen)
        return earlier if error.__suppress_context__ else [one._replace(handled=True) for one in earlier]

    def _lacked_class(self, raised: _Raised) -> bool:
        """Whether a replayed error's class has appeared too late, as botocore's does in the except clause."""
        if raised.mark is None:
            return False
        again = as_raised(raised.mark.value, self._attempt.runtime.codec, None)
        return raised.mark.value is not None and type(again).__name__ != type(raised.error).__name__

    def _is_interruption(self, error: BaseException) -> bool:
        """Whether the task didn't choose the error, although no effect has raised it."""
        if isinstance(error, TimeoutError):
            return bool(self._attempt.calls.given_up or self._attempt.calls.under_way)
        if isinstance(error, AttributeError):  # The handler may have read what a replayed error lacks.
            handled = self._failure_of(error.__context__)
            return handled is not None and handled.replayed
        return isinstance(error, EffectLogError | asyncio.CancelledError | KeyboardInterrupt)

    def stop_replaying(self) -> Decision:
        """Apply ``fail_over_rule.py`` to the attempt's error, and record which effects are sent again."""
        attempt = self._attempt
        applied = {key for key, effect in attempt.journal.items() if effect.state is not EffectState.FAILED}
        # A model request without an answer has replaced nothing, even if it was billed.
        of_models = {key for key, first in self._first.items() if first.of_model}
        applied -= {key for key in applied & of_models if attempt.journal[key].unsettled}
        # The latest attempt that has taken a step which this one didn't reach. A run or a signal counts too.
        further = max(
            [attempt.journal[key].attempt for key in applied - attempt.calls.called]
            + [
                _place(mark)[0]
                for marks in self.to_replay.values()
                for mark in marks
                if _led_to_run_or_signal(mark)
            ],
            default=0,
        )
        refusals = [
            first._replace(
                superseded=any(_place(mark)[0] <= further or _led_to_run_or_signal(mark) for mark in earlier)
            )
            for key, earlier in self._recorded.items()
            if (first := self._first.get(key)) is not None
        ]
        doubts = {key for key in applied if attempt.journal[key].unsettled}
        steps = [
            step._replace(in_doubt=step.key in doubts)
            for step in self._steps
            if step.key is None or step.key in applied
        ]
        stops = bool(attempt.task.ignore) and not attempt.task.holds_divergence
        decision = decide(refusals, steps, self.ending, strict=attempt.task.is_strict, stops=stops)
        for key in decision.collected:
            post_mark(attempt, branch_mark(attempt, forms.COLLECTED, key))
        for key in decision.resend:
            del self._recorded[key]
            self._mark(key, "lifted")
        return decision

    def ends_for_good(self) -> bool:
        """Whether the body has ended over a message's lasting refusal, and a retry would send no other."""
        lasting = self._attempt.errors.lasting
        return any(lasting.get(one.key) and not one.handled for one in self.ending) and all(
            effect.settled_for_good or lasting.get(key) or (key in self._recorded and not effect.unsettled)
            for key, effect in self._attempt.journal.items()
        )

    def report_unsent(self) -> None:
        """Log what a retry of the failed run would not send."""
        attempt = self._attempt
        for key in self._recorded:
            if not attempt.journal[key].settled_for_good:
                logger.warning(
                    "effectlog: effect %r of run %s stays unsent, even in a retry: the task went on after its "
                    "error, and a later step may have replaced it",
                    *(key, attempt.run_id),
                    extra=attempt.extra | {"effect_key": key},
                )
