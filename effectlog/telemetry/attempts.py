"""Records spans and metrics for an attempt and its requests.

The attempt's span is current in the asyncio task that executes the attempt, and in everything that task
starts. The span is never detached, because the task's context ends with the attempt. A request's span is
current while the effect function runs. The previous span is restored only if the context is still the same.
"""

from __future__ import annotations

import contextlib
import contextvars
import json
import threading
import time
from collections import Counter
from typing import TYPE_CHECKING

from opentelemetry import context as otel
from opentelemetry import trace
from opentelemetry.trace import INVALID_SPAN, SpanKind

from effectlog.error_info import describe as described
from effectlog.errors import EffectLogControl
from effectlog.model import AttemptOutcome, ErrorInfo, RunState
from effectlog.store import commands as c
from effectlog.store.rules.runs import doubts_that_hold
from effectlog.telemetry import attributes, spans, trace_context
from effectlog.telemetry.guard import harmless
from effectlog.telemetry.history import FEW, start_attempt
from effectlog.telemetry.meters import meters, processed
from effectlog.telemetry.observer import NOTHING, Observer
from effectlog.telemetry.settings import tracer_provider

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from types import TracebackType

    from opentelemetry.trace import Span

    from effectlog.decorators.spec import EffectCall
    from effectlog.store.rows import EffectRow, MarkRow
    from effectlog.telemetry.observer import ObservedAttempt

_FAILED = (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT)
_HANDED_ON = (AttemptOutcome.EXPIRED, AttemptOutcome.RELEASED)
_current_request: contextvars.ContextVar[object] = contextvars.ContextVar("effectlog_request_turn")


class Recorder(Observer):
    """Reports one attempt to the configured tracer and meter providers."""

    __slots__ = (
        "_attempt",
        "_began",
        "_error",
        "_event_counts",
        "_event_lock",
        "_meters",
        "_outcome",
        "_requests",
        "_span",
        "trace",
    )

    def __init__(self, attempt: ObservedAttempt) -> None:
        self._attempt = attempt
        self._began = time.monotonic()
        self._meters = meters()
        self._requests: dict[str, _Request] = {}
        self._outcome: str | None = None
        self._error = ""
        self._event_lock = threading.Lock()
        self._event_counts: Counter[str] = Counter()
        """How often each event has occurred. Only the first few occurrences are added to the span."""
        self._span: Span = INVALID_SPAN
        self.trace: str | None = attempt.run.trace
        if tracer_provider() is not None:
            self._begin_span()
        self._count_claim()

    def _begin_span(self) -> None:
        run = self._attempt.run
        found = attributes.of_attempt(self._attempt)
        self._span, made_in = start_attempt(spans.tracer(), run, run.row.attempt, found)
        inside = trace.set_span_in_context(self._span, made_in)
        otel.attach(inside)
        self.trace = trace_context.pack(inside)
        self._keep_trace()

    def _keep_trace(self) -> None:
        if self.trace is not None and self._span.is_recording():
            self._attempt.keep_trace(self.trace)

    def _count_claim(self) -> None:
        found, run = self._meters, self._attempt.run
        if found is None:
            return
        *earlier, now = run.attempts
        last = earlier[-1] if earlier else None
        ready = max(run.row.due_at, last.ended_at or 0.0) if last else run.row.due_at
        found.measure("queue.wait", max(0.0, now.started_at - ready), task=run.row.task)
        if last is None or last.outcome is None or last.ended_at is None:
            return
        if last.outcome is AttemptOutcome.RELEASED:
            found.count("takeovers", task=run.row.task, reason="released")
        if last.outcome in _HANDED_ON:
            took = max(0.0, now.started_at - last.ended_at)
            found.measure("takeover.duration", took, task=run.row.task, outcome=last.outcome.value)

    # --- requests ------------------------------------------------------------------------------

    @harmless(NOTHING)
    def request(self, call: EffectCall, effect: EffectRow) -> AbstractContextManager[None]:
        request = _Request(self._attempt, call, effect, traced=self._span is not INVALID_SPAN)
        self._requests[call.key] = request
        self._count("requests", effect, request.destination)
        return request

    @harmless(None)
    def outcome(self, command: c.FinishEffect) -> None:
        request = self._requests.pop(command.key, None)
        if request is None:
            return
        request.end(command.outcome.value, command.error)
        effect = request.effect
        if self._meters is None:
            return
        names = {"effect": effect.name, "destination": request.destination}
        self._meters.measure("request.duration", request.took, outcome=command.outcome.value, **names)
        if command.outcome is c.RequestOutcome.COMPLETED and not self._attempt.lost:
            self._meters.count("effects.completed", **names)

    @harmless(None)
    def replayed(self, effect: EffectRow) -> None:
        self._event("replayed", lambda: attributes.of_effect(effect) | {"effectlog.replayed": True})
        self._count("replays", effect)

    @harmless(None)
    def resent(self, effect: EffectRow) -> None:
        self._event("resent", lambda: attributes.of_effect(effect))
        self._count("resends", effect, json.loads(effect.destination)["name"] if effect.destination else "")

    @harmless(None)
    def looked_up(self, effect: EffectRow, answer: object) -> None:
        outcome = type(answer).__name__
        self._event("looked up", lambda: attributes.of_effect(effect) | {"effectlog.outcome": outcome})

    @harmless(None)
    def held(self, key: str, reason: str) -> None:
        self._event("held", lambda: {"effectlog.reason": reason, **attributes.of_key(key)})

    @harmless(None)
    def received(self, signal: MarkRow) -> None:
        if signal.at >= self._attempt.run.attempts[-1].started_at:
            self._event("received", lambda: attributes.of_signal(signal.key, signal.by))

    def _event(self, name: str, found: Callable[[], attributes.Attributes]) -> None:
        with self._event_lock:  # The attempt's threads share this counter.
            self._event_counts[name] += 1
        if self._event_counts[name] <= FEW and self._span.is_recording():
            self._span.add_event(name, found())

    def _count(self, name: str, effect: EffectRow, destination: str = "") -> None:
        if self._meters is not None:
            self._meters.count(name, effect=effect.name, destination=destination)

    # --- the end -------------------------------------------------------------------------------

    @harmless(None)
    def ended(self, command: c.EndAttempt, outcome: c.Outcome) -> None:
        if not isinstance(outcome, c.RunMoved):
            return
        held = outcome.state is RunState.HELD
        self._outcome = AttemptOutcome.HELD.value if held else command.outcome.value
        self._span.set_attribute("effectlog.run.state", outcome.state.value)
        if held:
            for key in command.asks:
                self.held(key, "it waits for an approval")
            for key in doubts_that_hold(self._attempt.journal.values(), asked=bool(command.asks)):
                if key not in command.holds:  # Keys in ``holds`` were reported when their hold began.
                    self.held(key, "whether it happened is unknown")
        if command.wait is not None:
            self._span.add_event("waits", attributes.of_wait(command.wait.kind, command.wait.key))
        if command.error is not None and command.outcome in _FAILED:
            spans.describe(self._span, command.error)
            if not held:  # A held run awaits a decision; the exception only explains the hold.
                self._fail(command.error.type, command.error.message)
        self._count_end(outcome.state)

    def _count_end(self, state: RunState) -> None:
        task = self._attempt.task.name
        if self._meters is None:
            return
        self._meters.count("attempts", task=task, outcome=self._outcome or "")
        if state is RunState.HELD:
            self._meters.count("holds", task=task)
        if state is RunState.FAILED:
            self._meters.count("dead_letters", task=task)

    @harmless(None)
    def over(self) -> None:
        outcome = self._outcome or self._unrecorded()
        self._span.set_attribute("effectlog.outcome", outcome)
        self._span.set_attribute("effectlog.replays", self._event_counts["replayed"])
        while self._requests:  # A request that returns later is kept as evidence, but gets no span.
            self._requests.popitem()[1].end(c.RequestOutcome.UNKNOWN.value, None)
        self._span.end()
        if self._meters is not None:
            took = time.monotonic() - self._began
            self._meters.measure("attempt.duration", took, task=self._attempt.task.name, outcome=outcome)
            processed(took, self._attempt.task.name, self._attempt.store_name, self._error)

    def _unrecorded(self) -> str:
        """Return the outcome of an attempt whose end this process didn't record, and report any failure."""
        if self._attempt.released:
            return "released"
        if not self._attempt.lost:
            self._fail("unrecorded", "the attempt's end could not be recorded")
            return "unrecorded"
        self._fail("effectlog.LeaseLost", self._attempt.reason)
        if self._meters is not None:
            self._meters.count("lease.losses", task=self._attempt.task.name)
        return "lost"

    def _fail(self, error: str, message: str) -> None:
        self._error = error
        spans.fail(self._span, error, message)


class _Request:
    """Traces one request. The span is current inside ``with``, and ends when the outcome is submitted."""

    def __init__(
        self, attempt: ObservedAttempt, call: EffectCall, effect: EffectRow, *, traced: bool
    ) -> None:
        self._attempt = attempt
        self._call = call
        self.effect = effect
        self.destination = call.spec.destination.name if call.spec.destination else ""
        self.took = 0.0
        self._traced = traced
        self._span: Span = INVALID_SPAN
        self._before: otel.Context | None = None
        self._token: contextvars.Token[object] | None = None
        self._error: BaseException | None = None
        self._began = time.monotonic()

    def __enter__(self) -> None:
        if self._traced:
            self._enter_span()
        self._began = time.monotonic()

    @harmless(None)
    def _enter_span(self) -> None:
        self._span = spans.tracer().start_span(
            f"effect {self.effect.name}",
            kind=SpanKind.CLIENT,
            attributes=attributes.of_request(self._attempt, self._call, self.effect),
        )
        self._before = otel.get_current()
        self._token = _current_request.set(self)
        otel.attach(trace.set_span_in_context(self._span))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.took = time.monotonic() - self._began
        self._error = error
        self._leave_span()

    @harmless(None)
    def _leave_span(self) -> None:
        if self._token is None or self._before is None:
            return
        # A discarded coroutine may be closed in an unrelated context, whose current span must not change.
        with contextlib.suppress(ValueError):
            _current_request.reset(self._token)
            otel.attach(self._before)
        self._token = None

    @harmless(None)
    def end(self, outcome: str, error: ErrorInfo | None) -> None:
        span = self._span
        span.set_attribute("effectlog.outcome", outcome)
        raised = self._error
        # A cancellation or a control exception ends the attempt, but is not a failure of the destination.
        if isinstance(raised, Exception) and not isinstance(raised, EffectLogControl):
            error = described(raised)
            spans.describe(span, error)
        elif raised is not None:
            error = None
        if error is not None:
            spans.fail(span, error.type, error.message)
        span.end()
