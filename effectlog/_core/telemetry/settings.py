"""The parts of telemetry that never import OpenTelemetry unless the process already uses it."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, Self

from effectlog._base import user_warnings
from effectlog._base.user_warnings import is_first_in_process
from effectlog._core.context import CurrentAttempt
from effectlog._core.decorators.spec import EffectCall, TaskSpec
from effectlog.store import commands as c
from effectlog.store.rows import EffectRow, MarkRow, StoredRun
from effectlog.store.working_set import DECIDED

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider


logger = logging.getLogger("effectlog")

# --- Settings and providers ---------------------------------------------------------------------------------

NAME = "effectlog"
"""The instrumentation scope."""
SCHEMA = "https://opentelemetry.io/schemas/1.44.0"
"""The version of the semantic conventions that effectlog follows."""
_TO_BE_LOADED = any(
    name in os.environ for name in ("OTEL_PYTHON_TRACER_PROVIDER", "OTEL_PYTHON_METER_PROVIDER")
)
"""Whether an environment variable names a provider, which the OpenTelemetry API loads on first use."""


@dataclass(slots=True)
class Settings:
    effect_keys: bool = True
    baggage: bool = False
    own_traces: bool = False
    decided_by: bool = False
    tracer_provider: TracerProvider | None = None
    meter_provider: MeterProvider | None = None
    scraped: Counts | None = None
    """Metrics for the health endpoint, separate from any meter provider. ``configure`` keeps them."""


settings = Settings()


def configure(
    *,
    effect_keys: bool = True,
    baggage: bool = False,
    own_traces: bool = False,
    decided_by: bool = False,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
) -> None:
    """Configure the telemetry that this process emits.

    Each call replaces all earlier settings and applies from the next attempt.

    Args:
        effect_keys: include effect keys in spans and log lines, and run keys in log lines. Disable
            this option if the keys contain personal data.
        baggage: store the enqueuer's baggage with the run and pass it to the task, in any process. This
            option is off by default, because baggage also propagates to the task's outgoing requests.
        own_traces: start a new trace for each attempt, linked to the enqueuer's trace, instead of continuing
            the enqueuer's trace.
        decided_by: include in spans the ``by=`` value of each resolution, approval, rejection and signal.
        tracer_provider: used instead of the global tracer provider.
        meter_provider: used instead of the global meter provider.
    """
    settings.effect_keys = user_warnings.show_effect_keys = effect_keys
    settings.baggage = baggage
    settings.own_traces = own_traces
    settings.decided_by = decided_by
    settings.tracer_provider = tracer_provider
    settings.meter_provider = meter_provider


def tracer_provider() -> TracerProvider | None:
    """Return the active tracer provider or None, without importing OpenTelemetry just to check."""
    if settings.tracer_provider is not None:
        return settings.tracer_provider
    api = _loaded("opentelemetry.trace")
    if api is None:
        return None
    provider: TracerProvider = api.get_tracer_provider()
    return None if isinstance(provider, (api.ProxyTracerProvider, api.NoOpTracerProvider)) else provider


def meter_provider() -> MeterProvider | None:
    """Return the active meter provider or None, without importing OpenTelemetry just to check."""
    if settings.meter_provider is not None:
        return settings.meter_provider
    api = _loaded("opentelemetry.metrics")
    if api is None:
        return None
    provider: MeterProvider = api.get_meter_provider()
    # The API's placeholder provider class is private, so match it by name. If the class is ever renamed,
    # metrics are sent to the placeholder, which drops them.
    if isinstance(provider, api.NoOpMeterProvider) or "Proxy" in type(provider).__name__:
        return None
    return provider


def counts() -> bool:
    """Whether metrics are collected, by a meter provider or for the health endpoint."""
    return settings.scraped is not None or meter_provider() is not None


def _loaded(module: str) -> Any:
    """Return the module, or None if it isn't in use, in which case no provider or span can have been set."""
    if module not in sys.modules and not _TO_BE_LOADED:
        return None
    __import__(module)  # Blocks if another thread is still importing the module.
    return sys.modules[module]


# --- No-op interfaces ---------------------------------------------------------------------------------------

NOTHING: AbstractContextManager[None] = contextlib.nullcontext()


class ObservedAttempt(Protocol):
    """The parts of an attempt that telemetry uses."""

    run: StoredRun
    task: TaskSpec
    fence: c.Fence
    view: CurrentAttempt

    @property
    def journal(self) -> dict[str, EffectRow]: ...

    @property
    def stop(self) -> object:
        """Why the attempt accepts no new work. ``str`` describes it."""
        ...

    @property
    def run_id(self) -> str: ...

    @property
    def store_name(self) -> str: ...

    @property
    def lost(self) -> bool:
        """Whether the attempt has lost its lease."""
        ...

    @property
    def released(self) -> bool:
        """Whether the worker is releasing the attempt's run."""
        ...

    def keep_trace(self, trace: str) -> None:
        """Store the span's context with the attempt."""
        ...


class Counts(Protocol):
    """The metrics of this process, exposed for scraping."""

    def count(self, name: str, **attributes: str) -> None:
        """Increment a counter by one."""

    def begin(self, name: str, **attributes: str) -> None:
        """Initialise a counter to 0."""

    def measure(self, name: str, value: float, **attributes: str) -> None:
        """Record one value in a histogram."""

    def text(self, accept: str) -> tuple[str, bytes]:
        """Return the content type and body of a scrape response."""
        ...

    def end(self) -> None:
        """Stop collecting and exposing metrics."""


class Observer:
    """Receives the events of one attempt. This base class ignores them."""

    __slots__ = ()

    trace: str | None = None
    """The attempt's serialised span context, which is stored with the runs that the attempt creates."""

    def request(self, call: EffectCall, effect: EffectRow) -> AbstractContextManager[None]:
        """Return a context manager that wraps one call of the effect function."""
        del call, effect
        return NOTHING

    def outcome(self, command: c.FinishEffect) -> None:
        """Report that a request's outcome was submitted to the engine."""

    def replayed(self, effect: EffectRow) -> None:
        """Report that an effect call was replayed from the journal."""

    def resent(self, effect: EffectRow) -> None:
        """Report that an effect in doubt is about to be resent."""

    def looked_up(self, effect: EffectRow, answer: object) -> None:
        """Report that an effect in doubt was looked up at its destination."""

    def held(self, key: str, reason: str) -> None:
        """Report that an effect is waiting for a decision."""

    def received(self, signal: MarkRow) -> None:
        """Report that the task body received a signal."""

    def ended(self, command: c.EndAttempt, outcome: c.Outcome) -> None:
        """Report that the attempt's end was recorded."""

    def over(self) -> None:
        """Report that this process has stopped executing the attempt, even if its end wasn't recorded."""


class Traced:
    """A context manager around an enqueue, emit or decision. This base class records no span."""

    __slots__ = ("trace",)

    def __init__(self, trace: str | None = None) -> None:
        self.trace = trace
        """The operation's serialised span context, which is stored for later attempts to link to."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        pass

    def made(self, run_ids: Sequence[str], *, created: bool) -> None:
        """Report the runs that the enqueue or emit returned. ``created`` is true if any run is new."""

    def joined(self, trace: str | None) -> None:
        """Report the stored span of the enqueue that had created the run before."""

    def carried_by(self, trace: str | None, decided: str) -> str | None:
        """Add this decision's span to a new run's stored span context, for its first attempt to link to."""
        if self.trace is None:
            return trace
        return json.dumps({"traceparent": self.trace} | fields_of(trace) | {DECIDED + decided: self.trace})


SILENT = Observer()

# --- Containing telemetry errors ----------------------------------------------------------------------------


def harmless[D, **P, R](instead: D) -> Callable[[Callable[P, R]], Callable[P, R | D]]:
    """Decorate a function to return ``instead`` if it raises. Each error type is logged once."""

    def decorate(function: Callable[P, R]) -> Callable[P, R | D]:
        @functools.wraps(function)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> R | D:
            try:
                return function(*args, **kwargs)
            except Exception as error:
                _log_once(function.__qualname__, error)
                return instead

        return guarded

    return decorate


def _log_once(where: str, error: Exception) -> None:
    if not is_first_in_process("telemetry", where, type(error)):
        return
    logger.warning(
        "effectlog: telemetry failed in %s; no run is affected, and this error is logged only once: %s: %s",
        where,
        type(error).__qualname__,
        error,
        exc_info=error,
    )


# --- Trace ids ----------------------------------------------------------------------------------------------
# Stored contexts are parsed as text, so that a process without OpenTelemetry can also display the ids.

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}")


@harmless(None)
def current_ids() -> tuple[str, str] | None:
    """Return the current span's trace id and span id in hex, or None if no span is current."""
    api = _loaded("opentelemetry.trace")
    context = None if api is None else api.get_current_span().get_span_context()
    if context is None or not context.is_valid:
        return None
    return f"{context.trace_id:032x}", f"{context.span_id:016x}"


def trace_id_of(run: StoredRun) -> str | None:
    """Return the hex id of the trace that contains the run's attempts, or None if the run wasn't traced."""
    stored = (run.trace, *(attempt.trace for attempt in run.attempts))
    return next(filter(None, map(_trace_id, stored)), None)


def is_sampled(run: StoredRun) -> bool:
    """Whether a sampler has kept any of the run's spans, by the lowest bit of a stored context's flags."""
    stored = (run.trace, *(attempt.trace for attempt in run.attempts))
    return any(int(fields_of(one)["traceparent"][-2:], 16) & 1 for one in stored if _trace_id(one))


def _trace_id(text: str | None) -> str | None:
    context = _TRACEPARENT.fullmatch(fields_of(text).get("traceparent", ""))
    return None if context is None else context[1]


def fields_of(text: str | None) -> dict[str, str]:
    """Return the fields of a stored span context. Missing or invalid text has none."""
    try:
        found = json.loads(text or "{}")
    except ValueError:
        return {}
    return {k: v for k, v in found.items() if isinstance(v, str)} if isinstance(found, dict) else {}
