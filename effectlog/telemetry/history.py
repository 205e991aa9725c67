"""Starts an attempt's span, with a parent, links and events taken from the run's history."""

from __future__ import annotations

from typing import TYPE_CHECKING

from opentelemetry.context import Context
from opentelemetry.trace import INVALID_SPAN, Link, SpanKind, set_span_in_context

from effectlog.model import AttemptOutcome, MarkKind
from effectlog.store.rules.questions import effect_key_of, verdict_of
from effectlog.store.rules.taken_back import is_decided
from effectlog.telemetry import attributes, trace_context
from effectlog.telemetry.settings import settings
from effectlog.telemetry.spans import nanoseconds

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from opentelemetry.trace import Span, SpanContext, Tracer

    from effectlog.store.rows import AttemptRow, StoredRun
    from effectlog.telemetry.attributes import Attributes

FEW = 10
"""The maximum events or links of one kind per span. An SDK keeps 128 and drops the oldest events."""


def start_attempt(
    tracer: Tracer, run: StoredRun, number: int, found: Attributes, begun: float | None = None
) -> tuple[Span, Context]:
    """Start an attempt's span, now or at the stored time ``begun``, and add the run's history to it.

    Returns the span and the context in which the run was created, because that context may carry baggage.
    """
    earlier = [attempt for attempt in run.attempts if attempt.number < number]
    made_in = _context_of(run, earlier)
    span = tracer.start_span(
        f"attempt {found['effectlog.task']}",
        set_span_in_context(INVALID_SPAN, made_in) if settings.own_traces else made_in,
        SpanKind.CONSUMER,
        found,
        links_of(run, earlier),
        None if begun is None else nanoseconds(begun),
    )
    _add_history_events(span, run, number)
    return span, made_in


def _context_of(run: StoredRun, earlier: Sequence[AttemptRow]) -> Context:
    """Return the run's creation context or, if creation wasn't traced, its first attempt's context."""
    stored = (run.trace, *(attempt.trace for attempt in earlier))
    return next((trace_context.unpack(text) for text in stored if trace_context.span_of(text)), Context())


# --- links -------------------------------------------------------------------------------------


def links_of(run: StoredRun, attempts: Sequence[AttemptRow]) -> list[Link]:
    """Return links to the run's enqueue span, its parent attempt, and its last and lost ``attempts``.

    Decisions made since the last attempt began are linked too.
    """
    found = [
        _link(trace_context.span_of(run.trace), "enqueue"),
        _link(trace_context.parent_of(run.trace), "parent"),
    ]
    lost = [attempt for attempt in attempts[:-1] if attempt.outcome is AttemptOutcome.EXPIRED]
    for attempt in (*lost[-FEW:], *attempts[-1:]):
        outcome = attempt.outcome.value if attempt.outcome else "running"
        more: dict[str, str | int] = {"effectlog.attempt": attempt.number, "effectlog.outcome": outcome}
        found.append(_link(trace_context.span_of(attempt.trace), "attempt", **more))
    for attempt in attempts[-1:]:
        deciders = trace_context.deciders_of(attempt.trace)
        found += [_link(context, decided) for decided, context in deciders[-FEW:]]
    return [link for link in found if link is not None]


def _link(context: SpanContext | None, kind: str, **more: str | int) -> Link | None:
    return None if context is None else Link(context, {"effectlog.link": kind, **more})


# --- events ------------------------------------------------------------------------------------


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
        span.add_event(name, found, nanoseconds(at))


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
