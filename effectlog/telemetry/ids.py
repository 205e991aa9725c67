"""Provides the trace and span ids that identify a run's spans in a tracing backend.

Stored contexts are parsed as text, so that a process without OpenTelemetry can also display the ids.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

from effectlog.telemetry.guard import harmless
from effectlog.telemetry.settings import loaded

if TYPE_CHECKING:
    from effectlog.store.rows import StoredRun

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}")


@harmless(None)
def current_ids() -> tuple[str, str] | None:
    """Return the current span's trace id and span id in hex, or None if no span is current."""
    api = loaded("opentelemetry.trace")
    context = None if api is None else api.get_current_span().get_span_context()
    if context is None or not context.is_valid:
        return None
    return f"{context.trace_id:032x}", f"{context.span_id:016x}"


def trace_id_of(run: StoredRun) -> str | None:
    """Return the hex id of the trace that contains the run's attempts, or None if the run wasn't traced."""
    stored = (run.trace, *(attempt.trace for attempt in run.attempts))
    return next(filter(None, map(_trace_id, stored)), None)


def _trace_id(text: str | None) -> str | None:
    try:
        found = json.loads(text or "{}")
    except ValueError:
        return None
    span = found.get("traceparent") if isinstance(found, dict) else None
    context = _TRACEPARENT.fullmatch(span) if isinstance(span, str) else None
    return None if context is None else context[1]
