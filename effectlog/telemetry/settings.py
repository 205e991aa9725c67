"""Holds the telemetry settings and finds providers without importing OpenTelemetry needlessly."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from typing import TYPE_CHECKING, Any

from effectlog import user_warnings

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider

    from effectlog.telemetry.observer import Counts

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
    """The options that ``configure`` sets."""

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
        effect_keys: include effect keys in spans and log lines, and idempotency keys in log lines. Disable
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


@cache
def version() -> str | None:
    """Return the installed version of effectlog, or None if the package is not installed."""
    try:
        return metadata.version(NAME)
    except metadata.PackageNotFoundError:
        return None


def tracer_provider() -> TracerProvider | None:
    """Return the active tracer provider or None, without importing OpenTelemetry just to check."""
    if settings.tracer_provider is not None:
        return settings.tracer_provider
    api = loaded("opentelemetry.trace")
    if api is None:
        return None
    provider: TracerProvider = api.get_tracer_provider()
    return None if isinstance(provider, (api.ProxyTracerProvider, api.NoOpTracerProvider)) else provider


def meter_provider() -> MeterProvider | None:
    """Return the active meter provider or None, without importing OpenTelemetry just to check."""
    if settings.meter_provider is not None:
        return settings.meter_provider
    api = loaded("opentelemetry.metrics")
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


def loaded(module: str) -> Any:
    """Return the module, or None if it isn't in use, in which case no provider or span can have been set."""
    if module not in sys.modules and not _TO_BE_LOADED:
        return None
    __import__(module)  # Blocks if another thread is still importing the module.
    return sys.modules[module]
