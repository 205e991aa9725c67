"""Finds the earlier attempts' steps in the journal and the run's children, and tracks which are reached.

1. An effect counts if it may have been applied, so if it has completed or is in doubt. One that has
provably failed doesn't count, and neither does an alert::

    if first:
        attempt_to("a", Refused)
        alert()
        crash()
    send("b")
    # Attempt 1 sends a, sends alert. Attempt 2 sends b.

2. A child run counts too, unless it has failed or was cancelled before it applied anything::

    if first:
        child("a")  # A task with a key, which sends "a".
        crash()
    send("b")
    # Attempt 1 sends a. Attempt 2 warns, sends b.

3. An attempt reaches a step by calling it, even if the call is replayed. But if a resend leaves an effect in
doubt, and no earlier attempt took a step after its error, to go on without it is another branch::

    try:
        send("a", Lost, Lost)
    except TimeoutError:
        crash()
    send("b")
    # Attempt 1 sends a. Attempt 2 sends a, warns, sends b.

4. A call that was already under way is no reaction to that doubt, so it skips nothing::

    calls = [send_async("a", Lost, Lost), send_async("b", Lost, Lost)]
    await asyncio.gather(*calls, return_exceptions=True)
    crash()
    # With on_divergence="hold": Attempt 1 sends a, sends b. Attempt 2 sends b, sends a.

5. A call that conflicts with its step's record doesn't reach it, because the task may take that error for a
failure. An inner task that fails with a conflict counts as one in doubt (rule 3)::

    try:
        send("a", card="visa" if first else "amex")
    except Exception:
        send("b")
    crash()
    # Attempt 1 sends a. Attempt 2 warns, sends b.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

from effectlog._base.model import MAIL, NEEDS_CALL, EffectState, MarkKind, Policy, RunState
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.stop import Unable
from effectlog._core.decorators.registry import alerts_called, is_alert, registered
from effectlog._core.effects.determinism.divergence_rule import START, EarlierStep, Intent, Place
from effectlog._core.effects.determinism.tries import may_be_applied
from effectlog._core.features.once.marks import joined_keys, spellings
from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.protocol import RunFilter, Store
from effectlog.store.rows import EffectRow, StoredSummary
from effectlog.store.rules.undo import handles_failure

_ALL = 2**31 - 1


def branch_mark(attempt: Attempt, form: forms.Form, key: str, **details: Any) -> c.Mark:
    """Return this attempt's mark about a step. ``form`` is one of ``BRANCH_NOTES``."""
    return c.Mark(attempt.run_id, *form.id(attempt.fence.attempt, key), fence=attempt.fence, **details)


def run_step(task: str, key: str | None) -> tuple[str, str]:
    """Return the key and the description of the step that starts a run."""
    return f"run:{task} {key}", f"task {task} with key {key!r}"


def run_steps(task: str, key: str | None) -> list[str]:
    """Return each key under which the records of earlier attempts may have that step."""
    return [run_step(task, spelled)[0] for spelled in spellings(key or "")]


def signal_step(key: str) -> str:
    return f"signal {str.__str__(key)!r}"  # An enum's value, as the signal's mark has it.


async def load_earlier_steps(attempt: Attempt) -> None:
    """Prepare a later attempt, before its body begins. If the store can't be read, the attempt stops."""
    try:
        children = await attempt.engine.read(_read_children(attempt.engine.store, attempt))
    except StoreError as error:
        attempt.refuse(Unable(f"the runs that earlier attempts have started could not be read: {error}"))
    else:
        attempt.journal.earlier_steps = EarlierSteps(attempt, children)


async def _read_children(store: Store, attempt: Attempt) -> list[tuple[StoredSummary, bool]]:
    """Return the runs that this run has created, each with whether it has or may yet have an effect."""
    children = []
    for run in await store.find(RunFilter(parent_id=attempt.run_id, limit=_ALL)):
        gave_up = run.row.state in (RunState.FAILED, RunState.CANCELLED)
        acted = not gave_up or run.completed or run.unsettled
        if attempt.task.ignore and not acted and (whole := await store.get(run.row.id)):
            acted = any(may_be_applied(attempt, effect) for effect in whole.effects)
        children.append((run, bool(acted or await store.find(RunFilter(parent_id=run.row.id, limit=1)))))
    return children


class EarlierSteps:
    """What a later attempt knows of the earlier ones. Calls use it on their callers' threads."""

    def __init__(self, attempt: Attempt, children: list[tuple[StoredSummary, bool]]) -> None:
        marks = attempt.run.marks
        self._attempt = attempt
        self._starts = sorted(one.started_at for one in attempt.run.attempts[:-1])
        self._followed = {key for (_, key), _ in forms.FOLLOWED.find(marks)}
        collected = [(key, int(number)) for (number, key), _ in forms.COLLECTED.find(marks)]
        diverged = [(key, int(number) - 1) for (number, key), _ in forms.DIVERGED.find(marks)]
        self._in_batch, self._excused = bool(collected), dict(sorted(collected + diverged))
        self.reported = 0 if attempt.task.ignore else max((number for _, number in diverged), default=0)
        """The steps up to this attempt concern no new step, because the run has taken another branch since.

        With ``ignore=``, this call's values may take yet another.
        """
        self.tries: dict[str, str] = {}
        """The key of the try that ``tries.py`` has chosen for each effect key."""
        self.runs: dict[str, Place] = {}
        """When each of the task's runs was started, by its step's key."""
        self.runs_in_doubt: set[str] = set()
        """The keys of the steps whose runs have an effect in doubt."""
        self._not_acted_on: dict[str, EarlierStep] = {}
        """The steps whose outcome no earlier attempt has acted on."""
        self._last = (attempt.fence.attempt - 1, math.inf) if attempt.task.ignore else None
        """With ``ignore=``, the place of a step that may have been applied during any earlier call."""
        self._lock = threading.Lock()
        self._steps = _in_order([*self._effects(), *self._runs(children), *self._signals()])
        self._ahead = dict(self._steps)
        self._calls: Counter[str] = Counter()
        """How many of this attempt's calls count as having reached each step."""
        self._doubts: list[str] = []
        """The steps that this attempt has left in doubt, and that don't count as reached, in order."""
        self._doubts_before: dict[str, int] = {}
        """How many of those there were when each step's latest call began."""
        self.resumed_at = START
        self._stalled_at: float | None = None
        self.waiting: list[asyncio.Task[Any] | None] = []
        """The callers that are waiting for concurrent work to catch up."""
        self.has_queue = False
        """Whether a call has gone ahead because other work seemed to be queued behind it."""

    def _effects(self) -> Iterator[EarlierStep]:
        alerts = {name: is_alert(name) for name in {effect.name for effect in self._attempt.run.effects}}
        strict, called = self._attempt.task.is_strict, alerts_called(self._attempt.run_id)
        for effect in self._attempt.run.effects:
            if alerts[effect.name] or effect.key in called or not may_be_applied(self._attempt, effect):
                continue
            # A Django mail can't be declared as an alert, and a deploy may have removed an effect.
            # But ignored arguments may change a mail's key.
            removed = alerts[effect.name] is None and not _calls_tool(effect)
            minor = (effect.name == MAIL and not self._attempt.task.ignore) or (removed and not strict)
            place = effect.attempt, effect.finished_at or effect.started_at
            if self._last and (effect.resolved_by or effect.state is not EffectState.COMPLETED):
                place = self._last
            yield (step := EarlierStep(place, effect.key, effect.name, f"effect {effect.key!r}", minor))
            if effect.unsettled and effect.key not in self._followed:
                self._not_acted_on[effect.key] = step

    def _runs(self, children: list[tuple[StoredSummary, bool]]) -> Iterator[EarlierStep]:
        attempt, tasks = self._attempt, cache(registered)
        marks = forms.INSIDE.find(attempt.run.marks)
        inside = {run_id for _, mark in marks for run_id in (mark.evidence or "").split()}

        def step_of(task: str, run_key: str | None, at: float) -> EarlierStep:
            name = tasks()[task].name if task in tasks() else task  # The stored name may be an alias by now.
            key, what = run_step(name, run_key)
            self.runs[key] = self._place(at)
            return EarlierStep(self._last or self.runs[key], key, name, what)

        # ``once`` may have joined a run that another caller had created.
        steps = _in_order(step_of(*joined) for joined in joined_keys(attempt.run.marks))
        for run, acted in children:
            if run.row.id in inside or handles_failure(run):
                continue
            step = step_of(run.row.task.removeprefix(NEEDS_CALL), run.idempotency_key, run.created_at)
            if not acted:
                steps.pop(step.key, None)
                continue
            steps[step.key] = step
            if run.unsettled:
                self.runs_in_doubt.add(step.key)
            if (MarkKind.RESULT, run.row.id) not in attempt.marks.rows:
                self._not_acted_on[step.key] = step
        for step in steps.values():
            if step.name in tasks() and tasks()[step.name].after_doubt:
                self._not_acted_on.pop(step.key, None)
            else:
                yield step

    def _signals(self) -> Iterator[EarlierStep]:
        for mark in self._attempt.run.marks:
            if mark.kind is MarkKind.SIGNAL:  # It may have arrived before any attempt waited for it.
                yield EarlierStep(self._place(mark.at), what := signal_step(mark.key), "", what, minor=True)

    def _place(self, at: float) -> Place:
        """Place a record that doesn't name its attempt."""
        return max(1, bisect_right(self._starts, at)), at

    # --- this attempt's progress ---------------------------------------------------------------

    def ahead(self, of: str | None = None) -> list[EarlierStep]:
        """Return the unreached steps in order, less the doubts since the call ``of`` began (rule 4)."""
        with self._lock:
            beside = set(self._doubts[self._doubts_before[of] :] if of in self._doubts_before else ())
            return [step for step in self._ahead.values() if step.key not in beside]

    def is_ahead(self, key: str) -> bool:
        return key in self._ahead

    def note_reached(self, key: str) -> None:
        with self._lock:
            self._calls[key] += 1
            self._doubts_before[key] = len(self._doubts)
            if self._ahead.pop(key, None) is not None:
                self._stalled_at = None

    def stalled_for(self) -> float:
        """Return the seconds for which calls have waited in vain for another step to be reached."""
        now = time.monotonic()
        since = self._stalled_at = self._stalled_at or now
        return now - since

    def note_doubt(self, key: str) -> None:
        """Note an error that leaves the step in doubt, so that it may not count as reached (rule 3)."""
        if (step := self._not_acted_on.get(key)) is not None:
            with self._lock:
                self._put_back(step)
                self._doubts.append(key)

    def note_conflict(self, key: str) -> None:
        """Note that a call doesn't fit the step's record. Another call may have reached it (rule 5)."""
        with self._lock:
            self._calls[key] -= 1
            if self._calls[key] <= 0 and key in self._steps:
                # A moved function looks like a removed one, but the task still uses its key.
                self._put_back(self._steps[key]._replace(minor=False))

    def _put_back(self, step: EarlierStep) -> None:
        self._ahead = _in_order([*self._ahead.values(), step])
        del self._calls[step.key]

    def note_reported(self, key: str) -> None:
        self.reported = self._excused[key] = self._attempt.fence.attempt - 1

    def intent(self, key: str, name: str, tried: Place | None) -> Intent:
        excused = self.reported if tried is None else self._excused.get(key, 0)
        followed = key in self._followed
        return Intent(name, tried, followed, excused, resumed_at=self.resumed_at, in_batch=self._in_batch)


def _calls_tool(effect: EffectRow) -> bool:
    """Whether an agent, or its model's provider, has called a tool. No import declares such an effect."""
    by_provider = effect.name.startswith("agent.") and effect.policy is Policy.HOLD
    return by_provider or effect.name.startswith("tool.")


def _in_order(steps: Iterable[EarlierStep]) -> dict[str, EarlierStep]:
    return {step.key: step for step in sorted(steps)}
