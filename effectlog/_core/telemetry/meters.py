"""Defines the metric instruments and records the metrics that arise outside attempts."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import lru_cache
from typing import cast

from opentelemetry.metrics import CallbackOptions, Counter, Histogram, MeterProvider, Observation

from effectlog._base.model import WAIT_KINDS, AttemptOutcome, RunState
from effectlog._base.version import __version__
from effectlog._core.decorators.registry import declared_effects, registered
from effectlog._core.telemetry import attributes as names
from effectlog._core.telemetry.open_stores import OpenStore, watched
from effectlog._core.telemetry.settings import NAME, SCHEMA, Counts, meter_provider, settings
from effectlog.store import commands as c
from effectlog.store.rows import RunRow

type Values = Iterator[tuple[float, dict[str, str]]]
type Gauge = Callable[[OpenStore, float], Values]
"""A function that yields a gauge's values and attributes. It may reuse a read ``fresh`` seconds old."""

# --- Gauges -------------------------------------------------------------------------------------------------
# Gauges read the open stores on the thread of the collecting metric reader.

_STATES = ("pending", "running", "waiting", "held")
_FRESH = 1.0
"""Seconds for which a store read is cached, so that the gauges of one collection share the read."""


def _runs_by_state(store: OpenStore, fresh: float) -> Values:
    if (found := store.backlog(fresh)) is not None:
        yield from ((found.states.get(state, 0), {"run.state": state}) for state in _STATES)


def _waiting_by_kind(store: OpenStore, fresh: float) -> Values:
    if (found := store.parked(fresh)) is not None:
        yield from ((found.get(kind, 0), {"wait.kind": kind.value}) for kind in WAIT_KINDS)


def _oldest_due(store: OpenStore, fresh: float) -> Values:
    """Yield, per task, the seconds that its oldest due run or tick has waited for a worker (0 if none)."""
    if (found := store.backlog(fresh)) is not None:
        yield from _by_task(found.due)


def _dead_letters(store: OpenStore, fresh: float) -> Values:
    """Yield the number of failed runs per task, across all workers."""
    if (found := store.backlog(fresh)) is not None:
        yield from _by_task(found.dead_letters)


def _failing(store: OpenStore, fresh: float) -> Values:
    """Yield the number of runs per task that have been failing for 15 minutes, and are still retried."""
    if (found := store.failing(fresh)) is not None:
        yield from _by_task({task: one.runs for task, one in found.items()})


def _by_task(found: dict[str, float] | dict[str, int]) -> Values:
    """Yield a value per task. Declared tasks default to 0, so that their first increase is visible."""
    yield from ((value, {"task": task}) for task, value in (dict.fromkeys(registered(), 0) | found).items())


def _undecided_doubts(store: OpenStore, fresh: float) -> Values:
    """Yield the number of effects in doubt that no attempt will resolve automatically."""
    if (found := store.backlog(fresh)) is not None and found.doubts is not None:
        yield found.doubts, {}


def _oldest_doubt(store: OpenStore, fresh: float) -> Values:
    """Yield the seconds since the oldest effect in doubt was started, or 0 if no effect is in doubt."""
    if (found := store.backlog(fresh)) is not None:
        yield found.oldest_doubt, {}


def _open_questions(store: OpenStore, fresh: float) -> Values:
    if (found := store.questions(fresh)) is not None:
        yield found.count, {}


def _oldest_question(store: OpenStore, fresh: float) -> Values:
    """Yield the age of the oldest open question in seconds, or 0 if no question is open."""
    if (found := store.questions(fresh)) is not None:
        yield found.oldest, {}


def _paused(store: OpenStore, fresh: float) -> Values:
    """Yield 1 or 0 for each destination and each reason to pause it."""
    for name, found in (store.pauses(fresh) or {}).items():
        for reason in ("manual", "automatic"):
            yield int(found == reason), {"destination": name, "reason": reason}


def _callback(gauge: Gauge) -> Callable[[CallbackOptions], Iterable[Observation]]:
    def observe(_: CallbackOptions) -> Iterable[Observation]:
        for store in watched():
            for value, attributes in gauge(store, _FRESH):
                named = {f"effectlog.{name}": text for name, text in attributes.items()}
                yield Observation(value, {"effectlog.store": store.name, **named})

    return observe


# --- Instruments --------------------------------------------------------------------------------------------

COUNTERS = {
    "effectlog.attempts": ("{attempt}", "Attempts whose end was recorded"),
    "effectlog.requests": ("{request}", "Requests about to be made"),
    "effectlog.effects.completed": ("{effect}", "Effects recorded as completed"),
    "effectlog.replays": ("{replay}", "Effect calls replayed from the journal"),
    "effectlog.resends": ("{request}", "Requests sent while an earlier one had no outcome"),
    "effectlog.holds": ("{run}", "Attempts that ended with their run held"),
    "effectlog.lease.losses": ("{attempt}", "Attempts that lost their lease"),
    "effectlog.takeovers": ("{takeover}", "Runs taken over from another owner"),
    "effectlog.dead_letters": ("{run}", "Runs that failed"),
}
_TAKEOVERS = ("expired", "process dead", "released")
"""The reasons for taking over a run from another owner."""
_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800, 3600)
_SIZES = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512)
HISTOGRAMS = {
    "effectlog.queue.wait": ("s", "Time from when a run is due until it is claimed", _SECONDS),
    "effectlog.attempt.duration": ("s", "Time from an attempt's claim to its recorded end", _SECONDS),
    "effectlog.request.duration": ("s", "Duration of one call of an effect function", _SECONDS),
    "effectlog.commit.duration": ("s", "Duration of one store transaction", _SECONDS),
    "effectlog.commit.batch_size": ("{command}", "Commands in a transaction", _SIZES),
    "effectlog.takeover.duration": (
        "s",
        "Time from the earlier attempt's recorded end to the next claim",
        _SECONDS,
    ),
}
GAUGES = {
    "effectlog.runs": ("{run}", "Runs that have not ended, by state", _runs_by_state),
    "effectlog.runs.waiting": ("{run}", "Parked runs, by kind of wait", _waiting_by_kind),
    "effectlog.runs.failed": ("{run}", "Dead letters in the store", _dead_letters),
    "effectlog.runs.failing": ("{run}", "Retried runs that have been failing for 15 minutes", _failing),
    "effectlog.due.oldest_age": ("s", "How long a task's oldest due run has waited", _oldest_due),
    "effectlog.doubts.undecided": (
        "{effect}",
        "Effects in doubt that only a person can resolve",
        _undecided_doubts,
    ),
    "effectlog.doubt.oldest_age": ("s", "Age of the oldest effect in doubt", _oldest_doubt),
    "effectlog.questions.open": ("{question}", "Questions that a person can answer", _open_questions),
    "effectlog.question.oldest_age": ("s", "Age of the oldest open question", _oldest_question),
    "effectlog.destinations.paused": ("{pause}", "Whether a destination is paused", _paused),
}
_PROCESSING = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)
"""The histogram buckets that the semantic conventions specify for ``messaging.process.duration``."""


_MOST_ZEROS = 1000
"""The most series per counter to initialise to 0. An SDK keeps 2,000, and real counts need some of them."""


class _Meters:
    def __init__(self, provider: MeterProvider) -> None:
        meter = provider.get_meter(NAME, __version__, SCHEMA)
        self._counters: dict[str, Counter] = {
            name: meter.create_counter(name, unit, text) for name, (unit, text) in COUNTERS.items()
        }
        self._histograms: dict[str, Histogram] = {
            name: meter.create_histogram(name, unit, text, explicit_bucket_boundaries_advisory=bounds)
            for name, (unit, text, bounds) in HISTOGRAMS.items()
        }
        for name, (unit, text, gauge) in GAUGES.items():
            meter.create_observable_gauge(name, [_callback(gauge)], unit, text)
        self._processing = meter.create_histogram(
            "messaging.process.duration",
            "s",
            "Duration of processing operation.",
            explicit_bucket_boundaries_advisory=_PROCESSING,
        )

    def count(self, name: str, **attributes: str) -> None:
        self._counters[f"effectlog.{name}"].add(1, _named(attributes))

    def begin(self, name: str, **attributes: str) -> None:
        self._counters[f"effectlog.{name}"].add(0, _named(attributes))

    def measure(self, name: str, value: float, **attributes: str) -> None:
        self._histograms[f"effectlog.{name}"].record(value, _named(attributes))

    def processed(self, seconds: float, task: str, store: str, error: str) -> None:
        """Record an attempt in ``messaging.process.duration``. ``error`` is the exception type, if any."""
        found = names.message("attempt", "process", task, store)
        del found["messaging.operation.type"]
        self._processing.record(seconds, found | ({"error.type": error} if error else {}))


def _named(attributes: dict[str, str]) -> dict[str, str]:
    return {f"effectlog.{name}": value for name, value in attributes.items() if value}


@lru_cache(maxsize=8)
def _meters_of(provider: MeterProvider) -> _Meters:
    return _Meters(provider)


class _FanOut:
    def __init__(self, *listeners: _Meters | Counts) -> None:
        self._listeners = listeners

    def count(self, name: str, **attributes: str) -> None:
        for listener in self._listeners:
            listener.count(name, **attributes)

    def begin(self, name: str, **attributes: str) -> None:
        for listener in self._listeners:
            listener.begin(name, **attributes)

    def measure(self, name: str, value: float, **attributes: str) -> None:
        for listener in self._listeners:
            listener.measure(name, value, **attributes)


def meters() -> _Meters | Counts | _FanOut | None:
    """Return a recorder for the meter provider, the Prometheus endpoint or both; None if neither is set."""
    provider, scraped = meter_provider(), settings.scraped
    if provider is None:
        return scraped
    return _meters_of(provider) if scraped is None else _FanOut(_meters_of(provider), scraped)


def processed(seconds: float, task: str, store: str, error: str) -> None:
    """Record the duration of a finished attempt. ``error`` is the exception type, or an empty string."""
    provider = meter_provider()
    if provider is not None:
        _meters_of(provider).processed(seconds, task, store, error)


def begin_at_zero(tasks: tuple[str, ...]) -> None:
    """Initialise to 0 every counter of these tasks and of all declared effects.

    A series that first appears with the value 1 shows no increase, so an alert on ``increase()`` misses it.
    Counters are initialised once per recorder, and again only if more effects have been declared since.
    """
    listeners = cast("Hashable", (meter_provider(), settings.scraped))
    _begin(listeners, tasks, len(declared_effects()))


@lru_cache(maxsize=32)
def _begin(_: Hashable, tasks: tuple[str, ...], __: int) -> None:
    found = meters()
    if found is None:
        return
    for name, begun in _counters_of(tasks).items():
        for labels in begun if len(begun) <= _MOST_ZEROS else ():
            found.begin(name, **labels)


def _counters_of(tasks: Iterable[str]) -> dict[str, list[dict[str, str]]]:
    of_tasks = [{"task": task} for task in tasks]
    effects = [
        {"effect": effect.name, "destination": effect.destination.name if effect.destination else ""}
        for effect in declared_effects()
    ]
    return {
        "attempts": [task | {"outcome": outcome.value} for task in of_tasks for outcome in AttemptOutcome],
        "takeovers": [task | {"reason": reason} for task in of_tasks for reason in _TAKEOVERS],
        **dict.fromkeys(("holds", "lease.losses", "dead_letters"), of_tasks),
        **dict.fromkeys(("requests", "effects.completed", "resends"), effects),
        "replays": [effect | {"destination": ""} for effect in effects],
    }


def batch(store: str, commands: int, seconds: float) -> None:
    found = meters()
    if found is not None:
        found.measure("commit.duration", seconds, store=store)
        found.measure("commit.batch_size", commands, store=store)


def takeover(run: RunRow, reason: str, command: c.EndAttempt, moved: c.RunMoved) -> None:
    found = meters()
    if found is None:
        return
    outcome = "released" if run.releasing else command.outcome.value
    found.count("attempts", task=run.task, outcome=outcome)
    if not run.releasing:  # A released run counts as a takeover when it is next claimed.
        found.count("takeovers", task=run.task, reason=reason)
    if moved.state is RunState.FAILED:
        found.count("dead_letters", task=run.task)
    if moved.state is RunState.HELD:
        found.count("holds", task=run.task)
