"""Writes the span of a lost attempt from the process that takes over the run."""

from __future__ import annotations

import copy
from itertools import islice
from typing import TYPE_CHECKING, Any

from opentelemetry.trace import SpanKind, set_span_in_context

from effectlog.telemetry import attributes, spans, trace_context
from effectlog.telemetry.history import FEW, start_attempt

if TYPE_CHECKING:
    from opentelemetry.trace import Span, SpanContext, Tracer

    from effectlog.store.rows import AttemptRow, StoredRun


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
    lost = trace_context.span_of(attempt.trace)
    tracer = _in_place_of(lost) if dead and lost is not None else spans.tracer()
    span, _ = start_attempt(tracer, run, number, found, attempt.started_at)
    if lost is not None and lost.span_id != span.get_span_context().span_id:
        span.add_link(lost, {"effectlog.link": "lost", "effectlog.attempt": number})
    _write_requests(run, attempt, span)
    _end(span, attempt)


def _write_requests(run: StoredRun, attempt: AttemptRow, inside: Span) -> None:
    left = (effect for effect in run.effects if effect.unsettled and effect.attempt == attempt.number)
    for effect in islice(left, FEW):
        span = spans.tracer().start_span(
            f"effect {effect.name}",
            set_span_in_context(inside),
            SpanKind.CLIENT,
            attributes.of_lost_request(run, attempt, effect),
            start_time=spans.nanoseconds(max(effect.started_at, attempt.started_at)),
        )
        _end(span, attempt)


def _end(span: Span, attempt: AttemptRow) -> None:
    if attempt.error is not None:
        spans.fail(span, attempt.error.type, attempt.error.message)
    span.end(spans.nanoseconds(attempt.ended_at or 0.0))


def _in_place_of(lost: SpanContext) -> Tracer:
    """Return a tracer that reuses the lost span's ids, if the SDK has the standard ``id_generator``."""
    tracer: Any = copy.copy(spans.tracer())
    if hasattr(tracer, "id_generator"):
        tracer.id_generator = _SameIds(lost, tracer.id_generator)
    return tracer  # type: ignore[no-any-return]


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
