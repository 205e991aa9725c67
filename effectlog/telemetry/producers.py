"""Records spans for the calls that create runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from opentelemetry import context as otel
from opentelemetry import trace
from opentelemetry.trace import SpanKind

from effectlog.telemetry import attributes, spans, trace_context
from effectlog.telemetry.guard import harmless
from effectlog.telemetry.observer import Producer
from effectlog.telemetry.settings import tracer_provider

if TYPE_CHECKING:
    from collections.abc import Sequence

    from opentelemetry.trace import Span

    from effectlog.context import RunningAttempt


def producer(operation: str, name: str, store: str, attempt: RunningAttempt | None) -> Producer | None:
    """Start a span for an enqueue or emit.

    If no tracer provider is set, only the caller's trace context, if any, is propagated.
    """
    if tracer_provider() is None:
        carried = trace_context.pack(otel.get_current())
        return None if carried is None else Producer(carried)
    found = attributes.message(operation, "send", name, store)
    found["effectlog.event" if operation == "emit" else "effectlog.task"] = name
    if attempt is not None:
        found["effectlog.parent.run.id"] = attempt.run_id
    span = spans.tracer().start_span(f"{operation} {name}", kind=SpanKind.PRODUCER, attributes=found)
    parent = None if attempt is None else attempt.trace
    return _Producing(span, trace_context.pack(trace.set_span_in_context(span), parent))


class _Producing(spans.EndsWithBlock, Producer):
    __slots__ = ("_span",)

    def __init__(self, span: Span, trace: str | None) -> None:
        super().__init__(trace)
        self._span = span

    @harmless(None)
    def made(self, run_ids: Sequence[str], *, created: bool) -> None:
        if len(run_ids) == 1:
            self._span.set_attribute("messaging.message.id", run_ids[0])
            self._span.set_attribute("effectlog.run.id", run_ids[0])
        else:
            self._span.set_attribute("messaging.batch.message_count", len(run_ids))
        self._span.set_attribute("effectlog.run.created", created)
