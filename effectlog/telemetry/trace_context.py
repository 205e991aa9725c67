"""Serialises and parses the span contexts that are stored with runs and attempts.

The format is always W3C Trace Context, regardless of the configured propagator.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from opentelemetry import trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from effectlog.store.rules.working_set import DECIDED
from effectlog.telemetry.settings import settings

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

_span = TraceContextTextMapPropagator()
_baggage = W3CBaggagePropagator()
_PARENT = "parent"


def pack(context: Context, parent: str | None = None) -> str | None:
    """Serialise the context's span, and its baggage if enabled. Return None if there is no valid span.

    ``parent`` is the serialised context of the attempt in which ``context`` was created.
    """
    carried: dict[str, str] = {}
    _span.inject(carried, context)
    if not carried:
        return None
    if settings.baggage:
        _baggage.inject(carried, context)
    if parent is not None and (above := _decoded(parent).get("traceparent")):
        carried[_PARENT] = above
    return json.dumps(carried)


def traceparent(context: Context) -> str | None:
    return _decoded(pack(context)).get("traceparent")


def unpack(text: str | None) -> Context:
    """Parse a stored context with its remote span. Return an empty context for missing or invalid text."""
    carried = _decoded(text)
    context = _span.extract(carried, Context())
    return _baggage.extract(carried, context) if settings.baggage else context


def span_of(text: str | None) -> SpanContext | None:
    return _valid(_decoded(text))


def parent_of(text: str | None) -> SpanContext | None:
    """Return the stored span context of the attempt that created the run."""
    carried = _decoded(text)
    return _valid({"traceparent": carried[_PARENT]}) if _PARENT in carried else None


def deciders_of(text: str | None) -> list[tuple[str, SpanContext]]:
    """Return a (kind, span) pair for each decision, such as ``approved``, made since the attempt began."""
    return [
        (name.removeprefix(DECIDED).partition(":")[0], context)
        for name, span in _decoded(text).items()
        if name.startswith(DECIDED) and (context := _valid({"traceparent": span})) is not None
    ]


def _valid(carried: dict[str, str]) -> SpanContext | None:
    context = trace.get_current_span(_span.extract(carried, Context())).get_span_context()
    return context if context.is_valid else None


def _decoded(text: str | None) -> dict[str, str]:
    try:
        found = json.loads(text or "{}")
    except ValueError:
        return {}
    return {k: v for k, v in found.items() if isinstance(v, str)} if isinstance(found, dict) else {}
