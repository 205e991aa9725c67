"""Counts a run's crashes since it last made progress.

A script may be killed and restarted any number of times as long as its run makes progress. Progress is a
record that no later attempt has to write again:
- An effect that completed or failed permanently. A request that only started is not progress. Nor is an
  effect that an earlier attempt completed with the same arguments under another key. Otherwise a task
  whose keys change with each attempt would repeat the same request forever.
- A timer, a passed deadline, a fact, or the end of an awaited run. External signals and answers are not
  progress, and neither are the marks written for each look-up or question.
"""

from __future__ import annotations

from collections.abc import Iterator

from effectlog._base.model import BODY_MARKS, AttemptOutcome, MarkKind
from effectlog._base.retry import Retry
from effectlog.store.rows import EffectRow, StoredRun

_OWN_MARKS = (*BODY_MARKS, MarkKind.OVER)


def has_crashed_too_often(retry: Retry, claimed: StoredRun) -> bool:
    """Whether the run's earlier attempts have reached the task's crash limit.

    The takeover can't always check this, because that worker may not know the task or its limit.
    """
    row = claimed.row
    return retry.ends_after_crash(row.crashes) and retry.ends_after_crash(
        crashes_without_progress(claimed, row.attempt - 1)
    )


def crashes_without_progress(run: StoredRun, last: int) -> int:
    """Count the crashes from the latest attempt that made progress through attempt ``last``, inclusive.

    An attempt without an outcome counts as crashed, because the caller is about to record the crash.
    """
    got_on = max(_attempts_with_progress(run), default=0)
    return sum(
        got_on <= attempt.number <= last and attempt.outcome in (None, AttemptOutcome.EXPIRED)
        for attempt in run.attempts
    )


def _attempts_with_progress(run: StoredRun) -> Iterator[int]:
    first: dict[tuple[str, frozenset[tuple[str, str]]], int] = {}
    for effect in run.effects:
        if effect.settled_for_good:
            operation = effect.name, frozenset(effect.fingerprints.items())
            number = _settled_in(run, effect)
            first[operation] = min(number, first.get(operation, number))
    yield from first.values()
    for mark in run.marks:
        if mark.kind in _OWN_MARKS:
            yield _under_way_at(run, mark.at)


def _settled_in(run: StoredRun, effect: EffectRow) -> int:
    """Return the attempt that sent the request, or the later attempt that looked up its outcome."""
    if effect.resolved_by is None or effect.finished_at is None:
        return effect.attempt
    return max(effect.attempt, _under_way_at(run, effect.finished_at))


def _under_way_at(run: StoredRun, moment: float) -> int:
    """Return the number of the attempt that was running at this time, or 0 if none was.

    If the clock was set back and several match, the first wins, so old records don't count as new progress.
    """
    for attempt in run.attempts:
        if attempt.started_at < moment and (attempt.ended_at is None or moment <= attempt.ended_at):
            return attempt.number
    return 0
