"""Records marks: timers, facts, passed deadlines and external signals.

The first value recorded for a mark wins. The only exception is an unusable signal that made its run a dead
letter. A passed deadline is recorded once and never revoked. A signal wakes the waiting run in the
transaction that records the signal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.model import UNFIT_SIGNAL, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.rows import MarkRow
from effectlog.store.rules.parking import end_of_timer
from effectlog.store.rules.runs import wake

if TYPE_CHECKING:
    from effectlog.model import RunRecord
    from effectlog.store.rows import RunRow
    from effectlog.store.rules.working_set import WorkingSet


def mark(working_set: WorkingSet, command: c.Mark) -> c.Outcome:
    """Record a mark, or return the existing one.

    The command can be refused:

    - ``NOT_FOUND``: the run doesn't exist.
    - ``NOT_OWNER``: the recording attempt no longer owns its run.
    - ``CANCELLING``: the run is being cancelled, so its attempt records no new marks.
    - ``CONFLICT``: the signal is stored with a different value, which is returned. However, a value that
      made the run a dead letter is replaced, because no attempt can be reading it.
    - ``WRONG_STATE``: the run has succeeded, so it can no longer receive the signal.
    - ``EARLY``: the deadline has not passed yet.
    - ``CHANGED``: the awaited signal arrived before the deadline, and is returned with the refusal.
    """
    run = working_set.runs.get(command.run_id)
    if run is None:
        return c.Refused(c.Refusal.NOT_FOUND)
    if command.fence is not None and not working_set.owns(command.fence):
        return c.Refused(c.Refusal.NOT_OWNER, run.state)
    stored = working_set.marks.get((command.run_id, command.kind, command.key))
    refusal = _refusal(working_set, run, command, stored)
    if refusal is not None:
        return refusal
    if stored is not None and _is_another_answer(command, stored):
        working_set.remove_mark(stored)
        stored = None
    if stored is None:
        stored = _new_mark(working_set, command)
        working_set.add_mark(stored)
        if command.fence is None:
            working_set.note_decider(run, "received", command.key, command.trace)
            _wake_if_awaited(working_set, run, stored)
    return c.MarkStored(stored, run.state, working_set.now)


def _refusal(
    working_set: WorkingSet, run: RunRow, command: c.Mark, stored: MarkRow | None
) -> c.Refused | None:
    if stored is not None:
        stays = _is_another_answer(command, stored) and not is_unfit(run, stored.key)
        return c.Refused(c.Refusal.CONFLICT, run.state, mark=stored) if stays else None
    if command.fence is not None and run.cancel_requested:
        return c.Refused(c.Refusal.CANCELLING, run.state)
    if command.kind is MarkKind.SIGNAL and run.state is RunState.SUCCEEDED:
        return c.Refused(c.Refusal.WRONG_STATE, run.state)
    if command.kind is MarkKind.OVER:
        return _not_over(working_set, run, command)
    return None


def _is_another_answer(command: c.Mark, stored: MarkRow) -> bool:
    return command.kind is MarkKind.SIGNAL and stored.value != command.value


def is_unfit(run: RunRow | RunRecord, key: str) -> bool:
    """Whether the run is a dead letter because this signal's value was unusable."""
    error = run.error if run.state is RunState.FAILED else None
    return error is not None and error.type == UNFIT_SIGNAL and error.message.startswith(name_of_signal(key))


def name_of_signal(key: str) -> str:
    """Return the prefix of error messages about this signal."""
    return f"signal {key!r} "


def _not_over(working_set: WorkingSet, run: RunRow, command: c.Mark) -> c.Refused | None:
    """Return a refusal if the deadline can't be recorded as passed.

    The check holds the run's lock, which excludes signal senders. With timestamps alone, a signal stamped
    before the deadline could commit after a reader had concluded that no signal arrived.
    """
    end = end_of_timer(working_set, run.id, command.key)
    if end is not None and working_set.now < end:
        return c.Refused(c.Refusal.EARLY, run.state)
    signal = working_set.marks.get((run.id, MarkKind.SIGNAL, command.signal or ""))
    if signal is not None and end is not None and signal.at <= end:
        return c.Refused(c.Refusal.CHANGED, run.state, mark=signal)
    return None


def _new_mark(working_set: WorkingSet, command: c.Mark) -> MarkRow:
    value = command.value
    if command.delay is not None:
        value = repr(working_set.now + command.delay).encode()
    return MarkRow(
        command.run_id, command.kind, command.key, value, working_set.now, command.by, command.evidence
    )


def _wake_if_awaited(working_set: WorkingSet, run: RunRow, sent: MarkRow) -> None:
    awaited = run.waiting
    if awaited is not None and (awaited.kind, awaited.key) == (sent.kind, sent.key):
        wake(working_set, run)
