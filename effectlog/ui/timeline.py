"""Lays out a run's attempts, requests and waits as labelled rows on one time axis."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from itertools import groupby, zip_longest
from typing import NamedTuple

from effectlog._base.model import MarkKind, RunRecord
from effectlog._base.printable import counted
from effectlog._tools.operator.formats import effect_state
from effectlog._tools.operator.words import plain

_NARROWEST = 0.8
"""The minimum width that keeps a bar visible, as a percentage of the axis."""
_KEPT = 8
"""A long timeline keeps this many first rows, last rows and unsuccessful requests."""


class Row(NamedTuple):
    kind: str
    label: str
    since: datetime
    until: datetime
    state: str = ""
    note: str = ""

    @property
    def seconds(self) -> float:
        return max((self.until - self.since).total_seconds(), 0.0)


class Timeline:
    """The rows of a run that has attempts. Long waits are shortened, or the work would be too thin to see."""

    def __init__(self, run: RunRecord, now: datetime) -> None:
        rows = sorted([*_work(run, now), *_waits(run, now)], key=lambda row: row.since)
        self.start, self.rows = rows[0].since, list(_folded(rows))
        work = max(sum(row.seconds for row in rows if row.kind == "attempt"), 0.001)
        self.shortened = [row for row in rows if row.kind == "wait" and row.seconds > 2 * work]
        self._drawn = work / (1 + len(self.shortened))
        self._length = max(self._place(max(row.until for row in rows)), 0.001)

    def _place(self, at: datetime) -> float:
        place = (at - self.start).total_seconds()
        for wait in self.shortened:
            passed = min(max((at - wait.since).total_seconds() / wait.seconds, 0), 1)
            place -= passed * (wait.seconds - self._drawn)
        return place

    def bar(self, row: Row) -> tuple[float, float]:
        """Return the left edge and the width of the row's bar, as percentages of the axis."""
        left, right = (100 * self._place(at) / self._length for at in (row.since, row.until))
        return round(min(left, 100 - _NARROWEST), 2), round(max(right - left, _NARROWEST), 2)

    def elapsed(self, percent: int) -> float:
        """Return the real seconds since the start at this point of the axis."""
        seconds = self._length * percent / 100
        for wait in self.shortened:
            passed = (seconds - (wait.since - self.start).total_seconds()) / self._drawn
            seconds += min(max(passed, 0), 1) * (wait.seconds - self._drawn)
        return seconds


def _work(run: RunRecord, now: datetime) -> Iterator[Row]:
    starts = {attempt.number: attempt.started_at for attempt in run.attempts}
    ends = {attempt.number: attempt.ended_at or now for attempt in run.attempts}
    for one in run.attempts:
        note, state = f"{plain(one.outcome or 'under way')}, on {one.worker}", one.outcome or "running"
        yield Row("attempt", f"Attempt {one.number}", one.started_at, ends[one.number], state, note)
    for effect in run.effects:
        # A decision finishes an effect long after its last request.
        until = min(effect.finished_at or now, ends.get(effect.attempt, now))
        since, note = effect.started_at, effect_state(effect)
        label = "Request" if effect.requests == 1 else counted(effect.requests, "request")
        if effect.requests > 1 and since < starts.get(effect.attempt, since):
            # Only the first request's time is stored, so the last one is drawn from its attempt's start.
            lost = min((end for end in ends.values() if end >= since), default=since)
            yield Row("request", f"Request {effect.key}", since, lost, "started", "no result")
            since, label = starts[effect.attempt], f"Request {effect.requests} of"
        if effect.resolved_by and effect.finished_at and effect.finished_at > until:
            note = f"no result; later found {note}"
        state = "in-doubt" if effect.in_doubt else effect.state
        yield Row("request", f"{label} {effect.key}", since, until, state, note)


def _waits(run: RunRecord, now: datetime) -> Iterator[Row]:
    """Yield the gaps around the attempts. A past wait is named after the last timer or signal within it."""
    starts = [attempt.started_at for attempt in run.attempts]
    events = {mark.key: mark.value for mark in run.marks if mark.kind is MarkKind.TIMER}
    events |= {mark.key: mark.at for mark in run.marks if mark.kind is MarkKind.SIGNAL}
    timed = sorted((at, key) for key, at in events.items() if isinstance(at, datetime))
    woken = {bisect_left(starts, at): (at, key) for at, key in timed}
    if run.created_at < starts[0]:
        yield Row("wait", "Wait to start", run.created_at, starts[0])
    for index, (attempt, following) in enumerate(zip_longest(run.attempts, starts[1:]), 1):
        since, until = attempt.ended_at, following or run.finished_at or now
        if since is None or since >= until:
            continue
        what = "a person" if attempt.outcome == "held" else "the next attempt"
        if not following and run.waiting:
            what = "other runs" if run.waiting.run_ids else run.waiting.key
        elif attempt.outcome == "waited" and index in woken and woken[index][0] >= since:
            what = woken[index][1]
        yield Row(
            "wait", f"Wait for {what}", since, until, note="" if following or run.finished_at else "so far"
        )


def _folded(rows: list[Row]) -> Iterator[Row]:
    """Replace each stretch in the middle of a long timeline with one row that counts it."""
    troubled = [row for state in ("in-doubt", "started", "failed") for row in rows if row.state == state]
    kept = {*rows[:_KEPT], *rows[-_KEPT:], *troubled[:_KEPT], max(rows, key=lambda row: row.seconds)}
    for keep, group in groupby(rows, kept.__contains__):
        some = list(group)
        if keep or len(some) <= _KEPT // 2:
            yield from some
        else:
            kinds = Counter(row.kind.replace("request", "effect") for row in some)
            label = ", ".join(counted(count, f"more {kind}") for kind, count in kinds.items())
            yield Row("more", label, some[0].since, max(row.until for row in some))
