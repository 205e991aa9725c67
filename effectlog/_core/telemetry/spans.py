"""Creates the spans of attempts, enqueues and decisions, and links them across processes."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import copy
import json
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import lru_cache
from itertools import islice
from types import TracebackType
from typing import Any

from opentelemetry import context as otel
from opentelemetry import trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.context import Context
from opentelemetry.trace import (
    INVALID_SPAN,
    Link,
    Span,
    SpanContext,
    SpanKind,
    StatusCode,
    Tracer,
    TracerProvider,
    set_span_in_context,
)
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from effectlog._base.error_info import describe
from effectlog._base.internals.forks import on_fork
from effectlog._base.model import AttemptOutcome, ErrorInfo, MarkKind, RunState
from effectlog._base.user_warnings import without_keys
from effectlog._base.version import __version__
from effectlog._core.context import RunningAttempt
from effectlog._core.decorators.spec import EffectCall
from effectlog._core.telemetry import attributes
from effectlog._core.telemetry.attributes import Attributes
from effectlog._core.telemetry.meters import meters, processed
from effectlog._core.telemetry.settings import (
    NAME,
    NOTHING,
    SCHEMA,
    ObservedAttempt,
    Observer,
    Traced,
    fields_of,
    harmless,
    settings,
    tracer_provider,
)
from effectlog.errors import EffectLogControl
from effectlog.store import commands as c
from effectlog.store.commands import Decision
from effectlog.store.rows import AttemptRow, EffectRow, MarkRow, StoredRun
from effectlog.store.rules.approvals import effect_key_of, question_of, verdict_of
from effectlog.store.rules.effects import is_decided
from effectlog.store.rules.holds_and_waits import doubts_that_hold
from effectlog.store.working_set import DECIDED

FEW = 10
"""The maximum events or links of one kind per span. An SDK keeps 128 and drops the oldest events."""

# --- Attempts and requests ----------------------------------------------------------------------------------
# The attempt's span is current in the asyncio task that executes the attempt, and in everything that task
# starts. The span is never detached, because the task's context ends with the attempt. A request's span is
# current while the effect function runs. The previous span is restored only if the context is still the same.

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

    def __init__(self, attempt: ObservedAttempt, *, called: bool) -> None:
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
            self._begin_span(otel.get_current() if called else Context())
        self._count_claim()

    def _begin_span(self, of_caller: Context) -> None:
        run = self._attempt.run
        found = attributes.of_attempt(self._attempt)
        made_in = Context(set_span_in_context(INVALID_SPAN, of_caller) | _context_of(run, run.row.attempt))
        self._span = _start_attempt(_tracer(), run, run.row.attempt, found, made_in)
        inside = set_span_in_context(self._span, made_in)
        otel.attach(inside)
        self.trace = _pack(inside)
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
        self._event("held", lambda: {"effectlog.reason": without_keys(reason), **attributes.of_key(key)})

    @harmless(None)
    def received(self, signal: MarkRow) -> None:
        if signal.at >= self._attempt.run.attempts[-1].started_at:
            self._event("received", lambda: attributes.of_signal(signal.key, signal.by))

    def _event(self, name: str, found: Callable[[], Attributes]) -> None:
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
            _add_exception(self._span, command.error)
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
        if outcome != AttemptOutcome.SUCCEEDED and self._span.get_span_context().trace_flags.sampled:
            _flushes.request()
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
        self._fail("effectlog.LeaseLost", str(self._attempt.stop))
        if self._meters is not None:
            self._meters.count("lease.losses", task=self._attempt.task.name)
        return "lost"

    def _fail(self, error: str, message: str) -> None:
        self._error = error
        _fail(self._span, error, message)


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
        self._before: Context | None = None
        self._token: contextvars.Token[object] | None = None
        self._error: BaseException | None = None
        self._began = time.monotonic()

    def __enter__(self) -> None:
        if self._traced:
            self._enter_span()
        self._began = time.monotonic()

    @harmless(None)
    def _enter_span(self) -> None:
        self._span = _tracer().start_span(
            f"effect {self.effect.name}",
            kind=SpanKind.CLIENT,
            attributes=attributes.of_request(self._attempt, self._call, self.effect),
        )
        self._before = otel.get_current()
        self._token = _current_request.set(self)
        otel.attach(set_span_in_context(self._span))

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
            error = describe(raised)
            _add_exception(span, error)
        elif raised is not None:
            error = None
        if error is not None:
            _fail(span, error.type, error.message)
        span.end()


# --- A run's history ----------------------------------------------------------------------------------------


def _start_attempt(
    tracer: Tracer,
    run: StoredRun,
    number: int,
    found: Attributes,
    made_in: Context,
    begun: float | None = None,
) -> Span:
    """Start an attempt's span, now or at the stored time ``begun``, and add the run's history to it."""
    earlier = [attempt for attempt in run.attempts if attempt.number < number]
    span = tracer.start_span(
        f"attempt {found['effectlog.task']}",
        set_span_in_context(INVALID_SPAN, made_in) if settings.own_traces else made_in,
        SpanKind.CONSUMER,
        found,
        links_of(run, earlier),
        None if begun is None else _nanoseconds(begun),
    )
    _add_history_events(span, run, number)
    return span


def _context_of(run: StoredRun, number: int) -> Context:
    """Return the run's creation context or, if creation wasn't traced, its first attempt's context."""
    stored = (run.trace, *(attempt.trace for attempt in run.attempts if attempt.number < number))
    return next((_unpack(text) for text in stored if _span_of(text)), Context())


def links_of(run: StoredRun, attempts: Sequence[AttemptRow]) -> list[Link]:
    """Return links to the run's enqueue span, its parent attempt, and its last and lost ``attempts``.

    Decisions made since the last attempt began are linked too.
    """
    parent = _parse_span({"traceparent": fields_of(run.trace).get(_PARENT, "")})
    found = [_link(_span_of(run.trace), "enqueue"), _link(parent, "parent")]
    lost = [attempt for attempt in attempts[:-1] if attempt.outcome is AttemptOutcome.EXPIRED]
    for attempt in (*lost[-FEW:], *attempts[-1:]):
        outcome = attempt.outcome.value if attempt.outcome else "running"
        more: dict[str, str | int] = {"effectlog.attempt": attempt.number, "effectlog.outcome": outcome}
        found.append(_link(_span_of(attempt.trace), "attempt", **more))
    deciders = _deciders_of(attempts[-1].trace if attempts else run.trace)
    found += [_link(context, decided) for decided, context in deciders[-FEW:]]
    return [link for link in found if link is not None]


def _link(context: SpanContext | None, kind: str, **more: str | int) -> Link | None:
    return None if context is None else Link(context, {"effectlog.link": kind, **more})


def _add_history_events(span: Span, run: StoredRun, number: int) -> None:
    """Add span events for the previous attempt's expiry, the time spent parked, and recent decisions."""
    *earlier, now = (attempt for attempt in run.attempts if attempt.number <= number)
    last = earlier[-1] if earlier else None
    if last is not None and last.outcome is AttemptOutcome.EXPIRED:
        reason = last.error.message if last.error else ""
        span.add_event("expired", {"effectlog.attempt": last.number, "effectlog.reason": reason})
    if last is not None and last.outcome is AttemptOutcome.WAITED and last.ended_at is not None:
        took = max(0.0, now.started_at - last.ended_at)
        span.add_event("waited", {"effectlog.attempt": last.number, "effectlog.wait.duration": took})
    decided = sorted(_decisions(run, last), key=lambda decision: decision[0])
    for at, name, found in decided[-FEW:]:
        span.add_event(name, found, _nanoseconds(at))


def _decisions(run: StoredRun, last: AttemptRow | None) -> Iterator[tuple[float, str, Attributes]]:
    """Yield the time, event name and attributes of each external decision since the run's last attempt."""
    begun = 0.0 if last is None else last.started_at
    for effect in run.effects:
        if is_decided(effect) and effect.finished_at is not None and effect.finished_at >= begun:
            yield effect.finished_at, "resolved", attributes.of_resolution(effect)
    ended = 0.0 if last is None else last.ended_at or begun
    for mark in run.marks:
        if mark.kind is MarkKind.ANSWER and mark.at >= begun and not verdict_of(mark).expired:
            name = "approved" if verdict_of(mark).approved else "rejected"
            yield mark.at, name, attributes.of_key(effect_key_of(mark)) | attributes.of_decider(mark.by)
        elif mark.kind is MarkKind.SIGNAL and mark.at >= ended:  # Earlier signals were already reported.
            yield mark.at, "received", attributes.of_signal(mark.key, mark.by)


# --- Enqueues and decisions ---------------------------------------------------------------------------------


def producer(operation: str, name: str, store: str, attempt: RunningAttempt | None) -> Traced | None:
    """Start a span for an enqueue or emit. Without a tracer provider, only pass the caller's context on."""
    if tracer_provider() is None:
        carried = _pack(otel.get_current())
        return None if carried is None else Traced(carried)
    found = attributes.message(operation, "send", name, store)
    found["effectlog.event" if operation == "emit" else "effectlog.task"] = name
    if attempt is not None:
        found["effectlog.parent.run.id"] = attempt.run_id
    span = _tracer().start_span(f"{operation} {name}", kind=SpanKind.PRODUCER, attributes=found)
    parent = None if attempt is None else attempt.trace
    return _Operation(span, _pack(set_span_in_context(span), parent))


def decider(command: Decision | c.UndoRun, run: StoredRun | None) -> Traced:
    """Start a span for a decision, with links to the spans of the affected run."""
    name, found = _describe_decision(command)
    found |= {"effectlog.run.id": command.run_id} | attributes.of_decider(command.by)
    if run is not None:
        about = {} if isinstance(command, c.UndoRun) else _effect_attributes(run, command.key)
        name = f"{name} {about['effectlog.effect']}" if about else name
        found |= {"effectlog.task": run.row.task} | about
    links = [] if run is None else links_of(run, run.attempts)
    span = _tracer().start_span(name, attributes=found, links=links)
    stored = _pack(set_span_in_context(span)) if span.is_recording() else None
    return _Operation(span, fields_of(stored).get("traceparent"))


def _effect_attributes(run: StoredRun, key: str) -> Attributes:
    """Return an effect's attributes from its record, or from its approval question if it has no record."""
    for effect in run.effects:
        if effect.key == key:
            return attributes.of_effect(effect)
    for mark in run.marks:
        if mark.kind is MarkKind.QUESTION and effect_key_of(mark) == key:
            return {"effectlog.effect": question_of(mark).effect}
    return {}


def _describe_decision(command: Decision | c.UndoRun) -> tuple[str, Attributes]:
    match command:
        case c.SettleEffect():
            outcome = "Applied" if command.applied else "NotApplied"
            return "resolve", {"effectlog.outcome": outcome, **attributes.of_key(command.key)}
        case c.AnswerQuestion():
            outcome = "approved" if command.approved else "rejected"
            operation = "approve" if command.approved else "reject"
            return operation, {"effectlog.outcome": outcome, **attributes.of_key(command.key)}
        case c.Mark():
            return "send", attributes.of_wait(command.kind, command.key)
        case c.UndoRun():
            return "undo", {}


class _Operation(Traced):
    """The span of an enqueue, emit or decision, which ends when the ``with`` block exits."""

    __slots__ = ("_span",)

    def __init__(self, span: Span, trace: str | None) -> None:
        super().__init__(trace)
        self._span = span

    @harmless(None)
    def __exit__(self, *exception: object) -> None:
        _, error, _ = exception
        # Cancellations and control exceptions are not errors.
        if isinstance(error, Exception) and not isinstance(error, EffectLogControl | asyncio.CancelledError):
            info = describe(error)
            _add_exception(self._span, info)
            _fail(self._span, info.type, info.message)
        self._span.end()

    @harmless(None)
    def made(self, run_ids: Sequence[str], *, created: bool) -> None:
        if len(run_ids) == 1:
            self._span.set_attribute("messaging.message.id", run_ids[0])
            self._span.set_attribute("effectlog.run.id", run_ids[0])
        else:
            self._span.set_attribute("messaging.batch.message_count", len(run_ids))
        self._span.set_attribute("effectlog.run.created", created)

    @harmless(None)
    def joined(self, trace: str | None) -> None:
        if (context := _span_of(trace)) is not None:
            self._span.add_link(context, {"effectlog.link": "joined"})


# --- Lost attempts ------------------------------------------------------------------------------------------


def write_lost_attempt(run: StoredRun, number: int, store: str, *, dead: bool, released: bool) -> None:
    """Write a span from the attempt's stored start and end, with child spans for its requests in doubt.

    If the owner is dead, the new span reuses the lost span's ids, so that spans already exported keep their
    parent. An owner that may only be paused could still end its own span, so in that case the new span gets a
    new id and links to the original.
    """
    attempt = next(attempt for attempt in run.attempts if attempt.number == number)
    if attempt.ended_at is None:
        return
    found = attributes.of_lost_attempt(run, attempt, store)
    found["effectlog.outcome"] = "released" if released else "expired"
    lost = _span_of(attempt.trace)
    chosen = _in_place_of(lost) if dead and lost is not None else _tracer()
    span = _start_attempt(chosen, run, number, found, _context_of(run, number), attempt.started_at)
    if lost is not None and lost.span_id != span.get_span_context().span_id:
        span.add_link(lost, {"effectlog.link": "lost", "effectlog.attempt": number})
    _write_lost_requests(run, attempt, span)
    _end_lost(span, attempt)
    _flushes.request()


def _write_lost_requests(run: StoredRun, attempt: AttemptRow, inside: Span) -> None:
    left = (effect for effect in run.effects if effect.unsettled and effect.attempt == attempt.number)
    for effect in islice(left, FEW):
        span = _tracer().start_span(
            f"effect {effect.name}",
            set_span_in_context(inside),
            SpanKind.CLIENT,
            attributes.of_lost_request(run, attempt, effect),
            start_time=_nanoseconds(max(effect.started_at, attempt.started_at)),
        )
        _end_lost(span, attempt)


def _end_lost(span: Span, attempt: AttemptRow) -> None:
    if attempt.error is not None:
        _fail(span, attempt.error.type, attempt.error.message)
    span.end(_nanoseconds(attempt.ended_at or 0.0))


def _in_place_of(lost: SpanContext) -> Tracer:
    """Return a tracer that reuses the lost span's ids, if the SDK has the standard ``id_generator``."""
    chosen: Any = copy.copy(_tracer())
    if hasattr(chosen, "id_generator"):
        chosen.id_generator = _SameIds(lost, chosen.id_generator)
    return chosen  # type: ignore[no-any-return]


class _SameIds:
    """Replaces the SDK's id generator and returns the lost span's ids."""

    def __init__(self, lost: SpanContext, generator: Any) -> None:
        self._lost = lost
        self._generator = generator

    def generate_trace_id(self) -> int:
        return self._lost.trace_id

    def generate_span_id(self) -> int:
        return self._lost.span_id

    def __getattr__(self, name: str) -> Any:
        return getattr(self._generator, name)


# --- Flushes ------------------------------------------------------------------------------------------------


class _Flushes:
    """Exports ended spans early. A batch processor holds them for seconds, and a kill would lose them.

    The SDK ignores a flush's timeout, so daemon threads flush: at most one is at work, and one waits.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._waiting, self._at_work = threading.Lock(), threading.Lock()
        self._not_before = 0.0

    def request(self) -> None:
        if (flush := getattr(tracer_provider(), "force_flush", None)) and self._waiting.acquire(False):
            try:
                threading.Thread(
                    target=self._flush, args=(flush,), name="effectlog-flush", daemon=True
                ).start()
            except RuntimeError:  # The process is exiting or has no thread left. The SDK still has the spans.
                self._waiting.release()

    @harmless(None)
    def _flush(self, flush: Callable[[], object]) -> None:
        with self._at_work:
            time.sleep(max(0.1, self._not_before - time.monotonic()))  # Attempts that end meanwhile share it.
            self._waiting.release()
            began = time.monotonic()
            flush()
            # Rest for four times as long, so that a slow or dead collector gets few extra requests.
            self._not_before = time.monotonic() + min(4 * (time.monotonic() - began), 60.0)


_flushes = _Flushes()
on_fork(after_in_child=_flushes.reset)


# --- Stored span contexts -----------------------------------------------------------------------------------
# The format is always W3C Trace Context, regardless of the configured propagator.

_W3C_SPAN = TraceContextTextMapPropagator()
_W3C_BAGGAGE = W3CBaggagePropagator()
_PARENT = "parent"


def _pack(context: Context, parent: str | None = None) -> str | None:
    """Serialise the context's span, and its baggage if enabled. Return None if there is no valid span.

    ``parent`` is the serialised context of the attempt in which ``context`` was created.
    """
    carried: dict[str, str] = {}
    _W3C_SPAN.inject(carried, context)
    if not carried:
        return None
    if settings.baggage:
        _W3C_BAGGAGE.inject(carried, context)
    if parent is not None and (above := fields_of(parent).get("traceparent")):
        carried[_PARENT] = above
    return json.dumps(carried)


def _unpack(text: str | None) -> Context:
    """Parse a stored context with its remote span. Return an empty context for missing or invalid text."""
    carried = fields_of(text)
    context = _W3C_SPAN.extract(carried, Context())
    return _W3C_BAGGAGE.extract(carried, context) if settings.baggage else context


def _span_of(text: str | None) -> SpanContext | None:
    return _parse_span(fields_of(text))


def _deciders_of(text: str | None) -> list[tuple[str, SpanContext]]:
    """Return a (kind, span) pair for each decision, such as ``approved``, made since the attempt began."""
    return [
        (name.removeprefix(DECIDED).partition(":")[0], context)
        for name, span in fields_of(text).items()
        if name.startswith(DECIDED) and (context := _parse_span({"traceparent": span})) is not None
    ]


def _parse_span(carried: dict[str, str]) -> SpanContext | None:
    context = trace.get_current_span(_W3C_SPAN.extract(carried, Context())).get_span_context()
    return context if context.is_valid else None


# --- The tracer and errors ----------------------------------------------------------------------------------


def _tracer() -> Tracer:
    return _tracer_of(tracer_provider() or trace.NoOpTracerProvider())


@lru_cache(maxsize=8)
def _tracer_of(provider: TracerProvider) -> Tracer:
    return provider.get_tracer(NAME, __version__, SCHEMA)


def _nanoseconds(at: float) -> int:
    return int(at * 1e9)


def _add_exception(span: Span, error: ErrorInfo) -> None:
    """Add the exception as a span event, unless the environment restricts exceptions to logs.

    The ``effectlog`` logger already includes the exception when it logs a failed attempt.
    """
    if os.environ.get("OTEL_SEMCONV_EXCEPTION_SIGNAL_OPT_IN", "").strip().lower() == "logs":
        return
    found = {
        "exception.type": error.type,
        "exception.message": without_keys(error.message),
        "exception.stacktrace": without_keys(error.traceback),
    }
    span.add_event("exception", found)


def _fail(span: Span, kind: str, message: str) -> None:
    span.set_attribute("error.type", kind)
    span.set_status(StatusCode.ERROR, f"{kind}: {without_keys(message)}")
