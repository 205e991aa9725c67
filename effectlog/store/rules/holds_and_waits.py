"""Decides why a run is held or parked, and what resumes it.

    state     the run waits for         it resumes on
    held      a decision or approval    any decision or answer, a question's expiry, or its next look-up
    waiting   TIMER: a sleep            its due time
    waiting   SIGNAL                    the signal (``mark``), or the deadline
    waiting   RESULT: other runs        the end of enough of them (``wake_parent``), or its due time
    waiting   RATE: a rate limit        its slot, which the end of a pause brings forward
    waiting   DOUBT: a look-up          its due time, or the effect's resolution

``hold_or_park`` decides under the run's lock, so no wake-up is lost, whether it comes before, during or after
parking. A new kind of wait needs a case in ``_parked``, its rows in ``needs``, and a due time or a rule that
calls ``resume``.
"""

from __future__ import annotations

from collections.abc import Iterable

from effectlog._base.model import IN_LINE, UNFIT_SIGNAL, AttemptOutcome, MarkKind, Policy, RunState
from effectlog._base.stored_phrases import ABOUT_SIGNAL
from effectlog.store import commands as c
from effectlog.store.rows import EffectRow, MarkRow, RunRow, WaitRow
from effectlog.store.rules.rate_limits import keep_slot
from effectlog.store.working_set import WorkingSet, move_run

FOREVER = 253402214400.0
"""The due time of a wait without a deadline: 9999-12-31, the last day that a datetime can represent."""

TOGETHER = 0.25
"""Rate waits are rounded down to multiples of this many seconds, so that one claim resumes several runs."""


def hold_or_park(
    working_set: WorkingSet,
    run: RunRow,
    command: c.EndAttempt,
    outcome: AttemptOutcome,
    state: RunState,
    asked_until: float | None,
) -> tuple[RunState, AttemptOutcome, float | None, WaitRow | None]:
    """Return the state and outcome after an attempt, with the due time and wait of a held or parked run.

    An effect in doubt can hold the run, whichever ``state`` the attempt requests. The run is pending instead
    if the decision or event that it would wait for has already arrived. ``asked_until`` is when the first
    of the attempt's questions expires, or None unless all of them are open.
    """
    for effect in list(working_set.unsettled(run.id)):
        if effect.key in command.holds and effect.policy is not Policy.HOLD:
            effect.policy = Policy.HOLD  # Even if its declared policy is to resend.
            working_set.change_effect(effect)
    held_until = _held_until(working_set, run, command, asked_until)
    must_hold = _must_hold(working_set, run, command, outcome, state)
    if must_hold and not _resumes_soon(working_set, run.id, command.wait):
        state, held_until = RunState.HELD, FOREVER
        outcome = outcome if outcome is AttemptOutcome.EXPIRED else AttemptOutcome.HELD
    waiting = None if command.wait is None else _parked(working_set, run.id, command.wait)
    if state is RunState.WAITING and waiting is not None:
        return state, outcome, FOREVER if waiting.until is None else waiting.until, waiting
    if state is RunState.HELD and held_until is not None:
        if command.state is RunState.HELD and command.delay > 0:  # A look-up's delay, not an error's backoff.
            held_until = min(held_until, working_set.now + command.delay)
        return state, outcome, held_until, None
    if state in (RunState.HELD, RunState.WAITING):
        state = RunState.PENDING
    return state, outcome, None, None


def resume(working_set: WorkingSet, run: RunRow) -> None:
    run.due_at = working_set.now
    move_run(working_set, run, RunState.PENDING)


def resume_if_decided(working_set: WorkingSet, run: RunRow) -> None:
    """Resume a run after a decision, if the run is held or is waiting for the effect just resolved."""
    if run.waiting is not None and run.waits_for_doubt:
        if not _is_unsettled(working_set, run.id, run.waiting.key):
            resume(working_set, run)
    elif run.state is RunState.HELD:
        run.crashes = 0  # After a decision, the run gets at least one more attempt.
        resume(working_set, run)


# --- Why a run is held --------------------------------------------------------------------------------------


def _must_hold(
    working_set: WorkingSet, run: RunRow, command: c.EndAttempt, outcome: AttemptOutcome, state: RunState
) -> bool:
    """Whether an effect in doubt must hold the run instead of letting it end or retry pointlessly.

    The run is also held rather than parked, because a wait can take days and an operator must know now.
    """
    if state in (RunState.SUCCEEDED, RunState.FAILED, RunState.WAITING):
        return _undecided(working_set, run.id)
    raised = state is RunState.PENDING and outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT)
    return raised and not command.side_by_side and _needs_decision(working_set, run.id)


def _held_until(
    working_set: WorkingSet, run: RunRow, command: c.EndAttempt, asked_until: float | None
) -> float | None:
    """Return when the hold expires (the earliest question expiry), or None if nothing holds the run.

    Any single answer resumes the run, because a concurrent call may need only that answer.
    """
    unsettled = {effect.key for effect in working_set.unsettled(run.id)}
    if not unsettled.issuperset(command.holds):
        return None
    if command.asks:
        return asked_until
    return FOREVER if _needs_decision(working_set, run.id) else None


def _undecided(working_set: WorkingSet, run_id: str) -> bool:
    """Whether the run has an effect in doubt whose policy is not to resend."""
    return any(effect.policy is not Policy.RESEND for effect in working_set.unsettled(run_id))


def _needs_decision(working_set: WorkingSet, run_id: str) -> bool:
    """Whether the run has an effect in doubt that no further attempt or look-up would settle."""
    return any(effect.policy is Policy.HOLD for effect in working_set.unsettled(run_id))


def _resumes_soon(working_set: WorkingSet, run_id: str, wait: c.Wait | None) -> bool:
    """Whether the run waits for a rate limit, a look-up or its turn, and no effect needs an operator."""
    if wait is None:
        return False
    for_turn = (wait.kind, wait.key) == (MarkKind.RESULT, IN_LINE)
    if not for_turn and wait.kind not in (MarkKind.RATE, MarkKind.DOUBT):
        return False
    return all(effect.policy is not Policy.HOLD for effect in working_set.unsettled(run_id))


def doubts_that_hold(effects: Iterable[EffectRow], *, asked: bool) -> list[str]:
    """Return the keys of the effects in doubt that hold a run. ``asked`` means a question also holds it.

    Resendable effects never hold a run. An effect awaiting a look-up holds it only if it would otherwise end.
    """
    doubts = [effect for effect in effects if effect.unsettled and effect.policy is not Policy.RESEND]
    for_a_person = [effect.key for effect in doubts if effect.policy is Policy.HOLD]
    return for_a_person if for_a_person or asked else [effect.key for effect in doubts]


# --- Why a run is parked ------------------------------------------------------------------------------------


def _parked(working_set: WorkingSet, run_id: str, wait: c.Wait) -> WaitRow | None:
    """Return the wait to store, or None if the wait has already ended and the run should resume.

    A wait with a missing or unreadable timer counts as ended, so that the next attempt reports the damage.
    """
    if wait.kind is MarkKind.RESULT:
        return _parked_for_runs(working_set, run_id, wait)
    if wait.kind is MarkKind.RATE:
        turn = (working_set.now + wait.delay) // TOGETHER * TOGETHER
        resumed = wait.stopped and not keep_slot(working_set, wait)
        return None if resumed else WaitRow(wait.kind, wait.key, working_set.now, turn, lane=wait.lane)
    if wait.kind is MarkKind.DOUBT:
        next_look_up = WaitRow(wait.kind, wait.key, working_set.now, working_set.now + wait.delay)
        return next_look_up if _is_unsettled(working_set, run_id, wait.key) else None
    if wait.kind is MarkKind.SIGNAL and (run_id, wait.kind, wait.key) in working_set.marks:
        return None
    until = None
    timer = wait.key if wait.kind is MarkKind.TIMER else wait.deadline
    if timer is not None:
        until = _end_of_timer(working_set, run_id, timer)
        if until is None or until <= working_set.now:
            return None
    return WaitRow(wait.kind, wait.key, working_set.now, until, wait.deadline)


def _parked_for_runs(working_set: WorkingSet, run_id: str, wait: c.Wait) -> WaitRow | None:
    """Record the awaited runs, so that the end of any of them triggers a check of this wait.

    If a transaction is changing an awaited run, it may miss this record, so a check is requested at once.
    """
    ended = [working_set.has_ended(awaited) for awaited in wait.runs]
    if ended.count(True) >= (wait.enough or len(ended)):
        return None
    look = int(None in ended)
    working_set.awaited_by[run_id] = wait.runs
    working_set.new_waits += [(run_id, awaited, look) for awaited in wait.runs]
    until = working_set.now + wait.delay if wait.delay else None
    return WaitRow(wait.kind, wait.key, working_set.now, until, enough=wait.enough)


def _is_unsettled(working_set: WorkingSet, run_id: str, effect_key: str) -> bool:
    return any(effect.key == effect_key for effect in working_set.unsettled(run_id))


def _end_of_timer(working_set: WorkingSet, run_id: str, key: str) -> float | None:
    """Return the timer's expiry time, or None if the timer is missing or unreadable."""
    timer = working_set.marks.get((run_id, MarkKind.TIMER, key))
    try:
        return None if timer is None else timer.end
    except ValueError:
        return None


# --- Marks that end waits -----------------------------------------------------------------------------------


def mark(working_set: WorkingSet, command: c.Mark) -> c.Outcome:
    """Record a timer, a fact, a passed deadline or a signal, or return the existing mark.

    The first value wins, and a passed deadline is never revoked. A signal resumes the run that waits for it
    in the same transaction. The command can be refused:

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
    if stored is not None and _is_other_signal(command, stored):
        working_set.remove_mark(stored)
        stored = None
    if stored is None:
        stored = _new_mark(working_set, command)
        working_set.add_mark(stored)
        if command.fence is None:
            working_set.note_decider(run, "received", command.key, command.trace)
            if run.waiting is not None and (run.waiting.kind, run.waiting.key) == (stored.kind, stored.key):
                resume(working_set, run)
    return c.MarkStored(stored, run.state, working_set.now)


def _refusal(
    working_set: WorkingSet, run: RunRow, command: c.Mark, stored: MarkRow | None
) -> c.Refused | None:
    if stored is not None:
        stays = _is_other_signal(command, stored) and not _is_unfit(run, stored.key)
        return c.Refused(c.Refusal.CONFLICT, run.state, mark=stored) if stays else None
    if command.fence is not None and run.cancel_requested:
        return c.Refused(c.Refusal.CANCELLING, run.state)
    if command.kind is MarkKind.SIGNAL and run.state is RunState.SUCCEEDED:
        return c.Refused(c.Refusal.WRONG_STATE, run.state)
    if command.kind is MarkKind.OVER:
        return _not_over(working_set, run, command)
    return None


def _is_other_signal(command: c.Mark, stored: MarkRow) -> bool:
    return command.kind is MarkKind.SIGNAL and stored.value != command.value


def _is_unfit(run: RunRow, key: str) -> bool:
    """Whether the run is a dead letter because this signal's value was unusable."""
    error = run.error if run.state is RunState.FAILED else None
    start = ABOUT_SIGNAL.format(key=key)
    return error is not None and error.type == UNFIT_SIGNAL and error.message.startswith(start)


def _not_over(working_set: WorkingSet, run: RunRow, command: c.Mark) -> c.Refused | None:
    """Return a refusal if the deadline can't be recorded as passed.

    The check holds the run's lock, which excludes signal senders. With timestamps alone, a signal stamped
    before the deadline could commit after a reader had concluded that no signal arrived.
    """
    end = _end_of_timer(working_set, run.id, command.key)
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
