"""Exposes effectlog's metrics for Prometheus to scrape, using ``prometheus_client``.

The metrics share that library's default registry with the application's own metrics. Labels have low
cardinality: they name tasks, effects, destinations, outcomes and states, but never a run, key or message.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Any

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram, Metric
from prometheus_client.exposition import choose_encoder

from effectlog._core.telemetry.meters import COUNTERS, GAUGES, HISTOGRAMS
from effectlog._core.telemetry.open_stores import OpenStore, watched
from effectlog._core.telemetry.settings import settings

FRESH = 15.0
"""Seconds to cache a store's gauges, because every worker exposes them and every worker is scraped."""
READY = "effectlog_worker_ready"
_UNITS = {"s": "seconds"}


def metric_name(name: str, unit: str) -> str:
    """Return the Prometheus name, such as ``effectlog_queue_wait_seconds``, without any ``_total``."""
    return "_".join([name.replace(".", "_"), *filter(None, [_UNITS.get(unit)])])


class Scraped:
    """Counters and histograms of this process, and the gauges of one store."""

    def __init__(self, store: str, ready: Callable[[], bool] | None) -> None:
        self._store = store
        self._ready = ready
        self._made = CollectorRegistry()
        self._instruments: dict[str, Any] = {}
        self._lock = threading.Lock()
        settings.scraped = self
        REGISTRY.register(self)

    def end(self) -> None:
        settings.scraped = None
        REGISTRY.unregister(self)

    def count(self, name: str, **labels: str) -> None:
        self._instrument(f"effectlog.{name}", labels).labels(**labels).inc()

    def begin(self, name: str, **labels: str) -> None:
        self._instrument(f"effectlog.{name}", labels).labels(**labels)

    def measure(self, name: str, value: float, **labels: str) -> None:
        labels.pop("store", None)  # There is only one store, and its address should stay private.
        found = self._instrument(f"effectlog.{name}", labels)
        (found.labels(**labels) if labels else found).observe(value)

    def _instrument(self, name: str, labels: Iterable[str]) -> Any:
        with self._lock:
            if name not in self._instruments:
                self._instruments[name] = self._make(name, tuple(labels))
            return self._instruments[name]

    def _make(self, name: str, labels: tuple[str, ...]) -> Counter | Histogram:
        if name in COUNTERS:
            unit, text = COUNTERS[name]
            return Counter(metric_name(name, unit), text, labels, registry=self._made)
        unit, text, bounds = HISTOGRAMS[name]
        return Histogram(metric_name(name, unit), text, labels, registry=self._made, buckets=bounds)

    def text(self, accept: str) -> tuple[str, bytes]:
        """Return the content type and body of a scrape response that matches the ``Accept`` header."""
        encode, kind = choose_encoder(accept)
        return str(kind), bytes(encode(REGISTRY))

    def describe(self) -> Iterable[Metric]:
        """Return no metrics. Without this method, the registry would read the gauges to get their names."""
        return ()

    def collect(self) -> Iterable[Metric]:
        yield from self._made.collect()
        if self._ready is not None:
            ready = Metric(
                READY, "Whether /ready succeeds: the worker claims runs and the store accepts writes", "gauge"
            )
            ready.add_sample(READY, {}, float(self._ready()))
            yield ready
        store = next((store for store in watched() if store.name == self._store), None)
        if store is not None:
            yield from (_read(name, store) for name in GAUGES)


def _read(name: str, store: OpenStore) -> Metric:
    """Read a gauge. The metric has no samples if the store doesn't respond in time."""
    unit, text, gauge = GAUGES[name]
    found = Metric(metric_name(name, unit), text, "gauge")
    for value, attributes in gauge(store, FRESH):
        found.add_sample(found.name, {key.rpartition(".")[2]: of for key, of in attributes.items()}, value)
    return found
