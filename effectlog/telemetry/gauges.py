"""Reads gauge values from the open stores, on the collecting metric reader's thread."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from opentelemetry.metrics import Observation

from effectlog.decorators.registry import registered
from effectlog.model import MarkKind
from effectlog.telemetry.open_stores import watched

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from opentelemetry.metrics import CallbackOptions

    from effectlog.telemetry.open_stores import OpenStore

    Values: TypeAlias = Iterator[tuple[float, dict[str, str]]]
    Gauge: TypeAlias = Callable[[OpenStore, float], Values]
    """A function that yields a gauge's values and attributes. It may reuse a read ``fresh`` seconds old."""

STATES = ("pending", "running", "waiting", "held")
WAITS = (MarkKind.TIMER, MarkKind.SIGNAL, MarkKind.RESULT, MarkKind.RATE, MarkKind.DOUBT)
FRESH = 1.0
"""Seconds for which a store read is cached, so that the gauges of one collection share the read."""


def runs_by_state(store: OpenStore, fresh: float) -> Values:
    """Yield the number of runs in each non-terminal state."""
    if (found := store.backlog(fresh)) is not None:
        yield from ((found.states.get(state, 0), {"run.state": state}) for state in STATES)


def waiting_by_kind(store: OpenStore, fresh: float) -> Values:
    """Yield the number of parked runs for each kind of wait."""
    if (found := store.parked(fresh)) is not None:
        yield from ((found.get(kind, 0), {"wait.kind": kind.value}) for kind in WAITS)


def oldest_due(store: OpenStore, fresh: float) -> Values:
    """Yield, per task, the seconds that its oldest due run or tick has waited for a worker (0 if none)."""
    if (found := store.backlog(fresh)) is not None:
        yield from _by_task(found.due)


def dead_letters(store: OpenStore, fresh: float) -> Values:
    """Yield the number of failed runs per task, across all workers."""
    if (found := store.backlog(fresh)) is not None:
        yield from _by_task(found.dead_letters)


def _by_task(found: dict[str, float] | dict[str, int]) -> Values:
    """Yield a value per task. Declared tasks default to 0, so that their first increase is visible."""
    yield from ((value, {"task": task}) for task, value in (dict.fromkeys(registered(), 0) | found).items())


def undecided_doubts(store: OpenStore, fresh: float) -> Values:
    """Yield the number of effects in doubt that no attempt will resolve automatically."""
    if (found := store.backlog(fresh)) is not None and found.doubts is not None:
        yield found.doubts, {}


def oldest_doubt(store: OpenStore, fresh: float) -> Values:
    """Yield the seconds since the oldest effect in doubt was started, or 0 if no effect is in doubt."""
    if (found := store.backlog(fresh)) is not None:
        yield found.oldest_doubt, {}


def open_questions(store: OpenStore, fresh: float) -> Values:
    """Yield the number of approval questions that a person can answer now."""
    if (found := store.questions(fresh)) is not None:
        yield found.count, {}


def oldest_question(store: OpenStore, fresh: float) -> Values:
    """Yield the age of the oldest open question in seconds, or 0 if no question is open."""
    if (found := store.questions(fresh)) is not None:
        yield found.oldest, {}


def observer(gauge: Gauge) -> Callable[[CallbackOptions], Iterable[Observation]]:
    """Return an OpenTelemetry callback that reads the gauge for every open store."""

    def observe(_: CallbackOptions) -> Iterable[Observation]:
        for store in watched():
            for value, attributes in gauge(store, FRESH):
                named = {f"effectlog.{name}": text for name, text in attributes.items()}
                yield Observation(value, {"effectlog.store": store.name, **named})

    return observe
