"""Provides the tracer and shared helpers that record errors on spans."""

from __future__ import annotations

import asyncio
import os
from functools import lru_cache
from typing import TYPE_CHECKING

from opentelemetry import trace
from opentelemetry.trace import StatusCode

from effectlog.error_info import describe as error_info
from effectlog.errors import EffectLogControl
from effectlog.telemetry.guard import harmless
from effectlog.telemetry.settings import NAME, SCHEMA, tracer_provider, version

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer, TracerProvider

    from effectlog.model import ErrorInfo


def tracer() -> Tracer:
    """Return the current provider's tracer, or a no-op tracer if no provider is set."""
    return _tracer_of(tracer_provider() or trace.NoOpTracerProvider())


@lru_cache(maxsize=8)
def _tracer_of(provider: TracerProvider) -> Tracer:
    return provider.get_tracer(NAME, version(), SCHEMA)


def nanoseconds(at: float) -> int:
    return int(at * 1e9)


def describe(span: Span, error: ErrorInfo) -> None:
    """Add the exception as a span event, unless the environment restricts exceptions to logs.

    The ``effectlog`` logger already includes the exception when it logs a failed attempt.
    """
    if os.environ.get("OTEL_SEMCONV_EXCEPTION_SIGNAL_OPT_IN", "").strip().lower() == "logs":
        return
    span.add_event(
        "exception",
        {
            "exception.type": error.type,
            "exception.message": error.message,
            "exception.stacktrace": error.traceback,
        },
    )


def fail(span: Span, kind: str, message: str) -> None:
    span.set_attribute("error.type", kind)
    span.set_status(StatusCode.ERROR, f"{kind}: {message}")


def end(span: Span, error: object) -> None:
    """End a span and record ``error``, if any. Cancellations and control exceptions are not errors."""
    if isinstance(error, Exception) and not isinstance(error, EffectLogControl | asyncio.CancelledError):
        info = error_info(error)
        describe(span, info)
        fail(span, info.type, info.message)
    span.end()


class EndsWithBlock:
    """A mixin that ends its span when the ``with`` block exits."""

    __slots__ = ()
    _span: Span

    def __exit__(self, *exception: object) -> None:
        _, error, _ = exception
        self._end(error)

    @harmless(None)
    def _end(self, error: object) -> None:
        end(self._span, error)
