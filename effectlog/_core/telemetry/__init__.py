"""The hooks through which the core reports. ``effectlog.telemetry`` documents what they emit."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextvars import Context
from typing import Any

from effectlog._core.context import RunningAttempt
from effectlog._core.telemetry import settings
from effectlog._core.telemetry.open_stores import unwatch, watch
from effectlog._core.telemetry.settings import (
    SILENT,
    Counts,
    ObservedAttempt,
    Observer,
    Traced,
    configure,
    current_ids,
    harmless,
    is_sampled,
    trace_id_of,
)
from effectlog.store import commands as c
from effectlog.store.commands import Decision
from effectlog.store.rows import RunRow, StoredRun

__all__ = [
    "SILENT",
    "Counts",
    "Observer",
    "committed",
    "configure",
    "current_ids",
    "deciding",
    "fork_sentry_scopes",
    "is_sampled",
    "leave_out_statements",
    "lost",
    "observe",
    "pass_context",
    "producing",
    "scrape",
    "serves",
    "taken_over",
    "trace_id_of",
    "traces",
    "unwatch",
    "watch",
]

# These hooks import the recording code only if telemetry is enabled.
# Invariant: no hook ever propagates an exception to the effectlog code that calls it.


@harmless(SILENT)
def observe(attempt: ObservedAttempt, *, called: bool = False) -> Observer:
    """Start observing an attempt. Call this in the attempt's own asyncio task, whose context ends with it.

    A ``called`` attempt keeps its caller's context, with any baggage. A worker doesn't pass its own on.
    """
    if settings.tracer_provider() is None and not settings.counts():
        return SILENT
    from effectlog._core.telemetry.spans import Recorder  # noqa: PLC0415 - imports OpenTelemetry

    return Recorder(attempt, called=called)


@harmless(None)
def pass_context(to: Context) -> None:
    """Give an inner task its caller's OpenTelemetry context and Sentry scopes. It gets no other variable."""
    if "opentelemetry.context" in sys.modules:
        from opentelemetry import context  # noqa: PLC0415

        to.run(context.attach, context.get_current())
    if scopes := _sentry_scopes():
        to.run(scopes.set_isolation_scope, scopes.get_isolation_scope())
        to.run(scopes.set_current_scope, scopes.get_current_scope())


@harmless(None)
def fork_sentry_scopes() -> None:
    """Give this asyncio task its own Sentry scopes, or its errors would share other runs' user and trace."""
    if scopes := _sentry_scopes():
        scopes.set_isolation_scope(own := scopes.get_isolation_scope().fork())
        scopes.set_current_scope(current := scopes.get_current_scope().fork())
        own.clear_breadcrumbs()
        own.set_new_propagation_context()
        current.set_new_propagation_context()
        current.span = None  # The worker may have been started inside a span.


def _sentry_scopes() -> Any:
    """Return Sentry's class ``Scope``, if the process has loaded an SDK with isolation scopes."""
    sentry: Any = sys.modules.get("sentry_sdk")
    return sentry.Scope if hasattr(sentry, "isolation_scope") else None


def producing(operation: str, name: str, store: str, attempt: RunningAttempt | None) -> Traced:
    """Return a context manager that traces an enqueue or emit. ``attempt`` is the calling attempt."""
    inherited = None if attempt is None else attempt.run.trace
    return _producer(operation, name, store, attempt) or Traced(inherited)


@harmless(None)
def _producer(operation: str, name: str, store: str, attempt: RunningAttempt | None) -> Traced | None:
    if settings.tracer_provider() is None and "opentelemetry.trace" not in sys.modules:
        return None
    from effectlog._core.telemetry.spans import producer  # noqa: PLC0415 - imports OpenTelemetry

    return producer(operation, name, store, attempt)


def deciding(command: Decision | c.UndoRun, run: StoredRun | None = None) -> Traced:
    """Return a context manager that traces a decision's commit. ``run`` is the affected run, if loaded."""
    return _decider(command, run) or Traced()


@harmless(None)
def _decider(command: Decision | c.UndoRun, run: StoredRun | None) -> Traced | None:
    if not traces():
        return None
    from effectlog._core.telemetry.spans import decider  # noqa: PLC0415 - imports OpenTelemetry

    return decider(command, run)


@harmless(False)
def traces() -> bool:
    return settings.tracer_provider() is not None


@harmless(None)
def leave_out_statements() -> None:
    """Stop instrumentation libraries from tracing the database statements of this thread or asyncio task.

    A worker polls its store constantly, and each statement would otherwise start a separate trace.
    """
    if "opentelemetry.context" in sys.modules:
        from opentelemetry import context  # noqa: PLC0415

        # Never detached: the setting ends with the current context.
        context.attach(context.set_value("suppress_instrumentation", value=True))


@harmless(None)
def lost(run: StoredRun, attempt: int, store: str, *, dead: bool, released: bool) -> None:
    """Write the span of another owner's attempt, which this process has ended in a takeover."""
    from effectlog._core.telemetry.spans import write_lost_attempt  # noqa: PLC0415 - imports OpenTelemetry

    write_lost_attempt(run, attempt, store, dead=dead, released=released)


@harmless(None)
def committed(store: str, commands: int, seconds: float) -> None:
    """Record the duration and the number of commands of a committed transaction."""
    if settings.counts():
        from effectlog._core.telemetry.meters import batch  # noqa: PLC0415 - imports OpenTelemetry

        batch(store, commands, seconds)


@harmless(None)
def taken_over(run: RunRow, reason: str, command: c.EndAttempt, moved: c.RunMoved) -> None:
    """Record metrics for an attempt that was ended because its owner is gone."""
    if settings.counts():
        from effectlog._core.telemetry.meters import takeover  # noqa: PLC0415 - imports OpenTelemetry

        takeover(run, reason, command, moved)


@harmless(None)
def serves(tasks: tuple[str, ...]) -> None:
    """Initialise to 0 the counters of the tasks that a worker in this process executes."""
    if settings.counts():
        from effectlog._core.telemetry.meters import begin_at_zero  # noqa: PLC0415 - imports OpenTelemetry

        begin_at_zero(tasks)


def scrape(store: str, ready: Callable[[], bool] | None = None) -> Counts | None:
    """Start Prometheus metrics, including this store's gauges. Return None without ``prometheus_client``.

    ``ready`` returns whether the worker can accept new work.
    """
    try:
        from effectlog._core.telemetry.prometheus import Scraped  # noqa: PLC0415 - an extra
    except ImportError:
        return None
    return Scraped(store, ready)
