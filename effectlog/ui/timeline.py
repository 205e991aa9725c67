"""Lays out a run's attempts and requests on a time axis, with one lane per worker."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from effectlog.model import AttemptRecord, EffectRecord, RunRecord

_NARROWEST = 0.6
"""The minimum width that keeps a bar visible, as a percentage of the axis."""


class Bar(NamedTuple):
    """The time span of an attempt or effect. ``left`` and ``width`` are percentages of the axis."""

    left: float
    width: float
    kind: str
    title: str


class Lane(NamedTuple):
    """One worker's attempts, and the effects whose last request that worker made."""

    worker: str
    attempts: tuple[Bar, ...]
    effects: tuple[Bar, ...]


class Timeline(NamedTuple):
    """A run's time axis, with lanes ordered by when each worker first claimed the run."""

    start: datetime
    end: datetime
    lanes: tuple[Lane, ...]


def timeline(run: RunRecord, now: datetime) -> Timeline | None:
    """Return the run's timeline, or None if the run has no attempts yet."""
    if not run.attempts:
        return None
    start = run.attempts[0].started_at
    end = max([_end(attempt, now) for attempt in run.attempts])
    axis = _Axis(start, end)
    workers = dict.fromkeys(attempt.worker for attempt in run.attempts)
    lanes = tuple(Lane(worker, *_bars(axis, run, worker, now)) for worker in workers)
    return Timeline(start, end, lanes)


def _end(attempt: AttemptRecord, now: datetime) -> datetime:
    return attempt.ended_at or max(now, attempt.started_at)


class _Axis(NamedTuple):
    start: datetime
    end: datetime

    def bar(self, since: datetime, until: datetime, kind: str, title: str) -> Bar:
        length = max((self.end - self.start).total_seconds(), 0.001)
        left = min(max((since - self.start).total_seconds() / length * 100, 0.0), 100 - _NARROWEST)
        width = max((until - since).total_seconds() / length * 100, _NARROWEST)
        return Bar(round(left, 2), round(min(width, 100 - left), 2), kind, title)


def _bars(axis: _Axis, run: RunRecord, worker: str, now: datetime) -> Iterator[tuple[Bar, ...]]:
    attempts = [attempt for attempt in run.attempts if attempt.worker == worker]
    yield _merge_overlapping(
        axis.bar(
            attempt.started_at,
            _end(attempt, now),
            attempt.outcome or "running",
            f"attempt {attempt.number}: {attempt.outcome or 'under way'}",
        )
        for attempt in attempts
    )
    numbers = {attempt.number: attempt for attempt in attempts}
    yield _merge_overlapping(
        axis.bar(
            effect.started_at,
            effect.finished_at or _end(numbers[effect.attempt], now),
            "in-doubt" if effect.in_doubt else effect.state,
            f"{effect.key}: {_state(effect)}",
        )
        for effect in run.effects
        if effect.attempt in numbers
    )


def _merge_overlapping(bars: Iterable[Bar]) -> tuple[Bar, ...]:
    """Merge bars that would be drawn on top of each other, because a run may have thousands."""
    places: dict[tuple[str, int, int], list[Bar]] = {}
    for bar in bars:
        place = bar.kind, round(bar.left / _NARROWEST), round(bar.width / _NARROWEST)
        places.setdefault(place, []).append(bar)
    return tuple(alike[0] if len(alike) == 1 else _joined(alike) for alike in places.values())


def _joined(bars: list[Bar]) -> Bar:
    left, right = min(bar.left for bar in bars), max(bar.left + bar.width for bar in bars)
    first = bars[0]
    return Bar(left, round(right - left, 2), first.kind, f"{first.title}, and {len(bars) - 1:,} more")


def _state(effect: EffectRecord) -> str:
    requests = f"{effect.requests} request{'' if effect.requests == 1 else 's'}"
    return f"{'in doubt' if effect.in_doubt else effect.state}, {requests}"
