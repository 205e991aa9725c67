"""Defines how runs are created, claimed, renewed, ended, cancelled and retried.

A run has one owner at a time, and each claim increases its fence. A run reaches one terminal state, once. No
run ends ``succeeded`` or ``failed`` while one of its effects needs a decision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from effectlog.model import AttemptOutcome, MarkKind, Policy, RunState
from effectlog.store import commands as c
from effectlog.store.rows import AttemptRow
from effectlog.store.rules.late_outcomes import settle_by_late_outcome
from effectlog.store.rules.parking import FOREVER, is_open, parked, resumes_soon
from effectlog.store.rules.questions import make_void, open_until
from effectlog.store.rules.working_set import KeyRow

if TYPE_CHECKING:
    from collections.abc import Iterable

    from effectlog.model import ErrorInfo
    from effectlog.store.rows import EffectRow, NewRun, RunRow, WaitRow
    from effectlog.store.rules.working_set import WorkingSet


_CLAIMABLE = frozenset({RunState.PENDING, RunState.WAITING, RunState.HELD})
"""A run stays ``waiting`` after its wait expires, or ``held`` after its question expires, until claimed."""


def create(working_set: WorkingSet, command: c.CreateRuns) -> c.Outcome:
    """Store new runs, or return the runs that already have the idempotency key.

    The key is looked up under the task's current and former names. Existing runs are returned with their
    argument fingerprints, for the caller to compare. Child runs are refused as ``NOT_OWNER`` if the attempt
    has lost the parent run, because the new owner will create them. They are refused as ``CANCELLING`` if the
    parent is being cancelled, because a new child could escape the cancellation.
    """
    if command.fence is not None:
        parent = working_set.runs.get(command.fence.run_id)
        if parent is None or not working_set.owns(command.fence):
            return c.Refused(c.Refusal.NOT_OWNER, parent.state if parent else None)
        if parent.cancel_requested:
            return c.Refused(c.Refusal.CANCELLING, parent.state)
    if command.idempotency_key is not None:
        for scope in (command.scope, *command.older_scopes):
            existing = working_set.keys.get((scope, command.idempotency_key))
            if existing is not None:
                return c.Created(existing.run_ids, created=False, fingerprints=existing.fingerprints)
    run_ids = tuple(run.id for run in command.runs)
    _insert(working_set, command.runs, command.scope, command.idempotency_key, command.fingerprints)
    return c.Created(run_ids, created=True, fingerprints=command.fingerprints)


def _insert(
    working_set: WorkingSet, runs: tuple[NewRun, ...], scope: str, key: str | None, fingerprints: str
) -> None:
    """Add rows for new runs and their idempotency key, with due times by the store's clock."""
    for run in runs:
        due_at = working_set.now + run.delay if run.due_at is None else run.due_at
        since = working_set.now if run.due_at_once else None
        # Copy the run, because the command is applied again if its transaction is retried.
        working_set.new_runs.append(
            replace(
                run,
                due_at=due_at,
                waits_since=since,
                created_at=working_set.now,
                scope=scope,
                idempotency_key=key,
            )
        )
    if key is not None:
        row = KeyRow(tuple(run.id for run in runs), fingerprints)
        working_set.keys[scope, key] = row
        working_set.new_keys.append(((scope, key), row))


def claim(working_set: WorkingSet, command: c.Claim, candidates: list[str]) -> list[RunRow]:
    """Assign the candidates that are still claimable and due to the claim's owner, and skip the others.

    Each claimed run begins a new attempt, whose number fences out commands from earlier attempts. The store
    loads payloads and history afterwards.
    """
    claimed = []
    for run_id in candidates:
        run = working_set.runs.get(run_id)
        if run is None or run.state not in _CLAIMABLE or run.due_in(working_set.now) > 0:
            continue
        run.state = RunState.RUNNING
        run.attempt += 1
        run.attempt_outcome = None
        run.owner = command.owner
        run.lease_expires = working_set.lease_now + command.lease
        run.lease_clock = working_set.lease_clock
        run.releasing = False
        run.waits_since = None
        run.waited = run.waiting if run.waiting is not None and run.waiting.kind is MarkKind.RATE else None
        run.waiting = None
        working_set.change_run(run)
        working_set.begun.append(
            AttemptRow(run.id, run.attempt, command.owner, command.worker, working_set.now)
        )
        claimed.append(run)
    return claimed


def renew(working_set: WorkingSet, command: c.Renew) -> c.Outcome:
    """Extend the leases that the owner still holds, counting from the store's current time.

    The command is never refused as a whole. A run that the caller no longer owns is reported as lost, and its
    attempt must stop. A run with a cancellation request is reported as cancelling, and keeps its lease until
    its attempt stops.
    """
    lost, cancelling = set(), set()
    for fence in command.fences:
        run = working_set.runs.get(fence.run_id)
        if run is None or not working_set.owns(fence) or run.owner != command.owner:
            lost.add(fence.run_id)
            continue
        run.lease_expires = working_set.lease_now + command.lease
        working_set.change_run(run)
        if run.cancel_requested:
            cancelling.add(run.id)
    return c.Renewed(frozenset(lost), frozenset(cancelling))


def mark_releasing(working_set: WorkingSet, command: c.MarkReleasing) -> c.Outcome:
    """Record that the owner is releasing the run, so that the owner's death won't count as a crash.

    The command is refused as ``NOT_OWNER`` if the fence is stale.
    """
    if not working_set.owns(command.fence):
        return c.Refused(c.Refusal.NOT_OWNER)
    run = working_set.runs[command.fence.run_id]
    run.releasing = True
    working_set.change_run(run)
    return c.Done()


def note_trace(working_set: WorkingSet, command: c.NoteTrace) -> c.Outcome:
    """Store an attempt's trace context for later attempts to link to. A stale fence gets ``NOT_OWNER``."""
    if not working_set.owns(command.fence):
        return c.Refused(c.Refusal.NOT_OWNER)
    working_set.traced.append((command.fence.run_id, command.fence.attempt, command.trace))
    return c.Done()


def end_attempt(working_set: WorkingSet, command: c.EndAttempt) -> c.Outcome:
    """End the attempt and decide the run's next state. ``command.state`` is the state the caller requests.

    - Effects that have a late outcome are settled first, so they are no longer in doubt.
    - If an effect is in doubt and its policy is not to resend, the run is held rather than ended.
      The run is also held after an error if a retry could only hold it again.
    - The run resumes if the decision or event that it would wait for has already arrived.
    - A run that made progress before a wait has its error and crash counts reset.
    - A run with a cancellation request is cancelled, unless it has succeeded.
    - If the owner died while releasing the run, the attempt counts as released rather than crashed.
    - If the run fails permanently, its ``on_dead`` run is created exactly once.

    The command is refused as ``NOT_OWNER`` if an owner's fence is stale, or if a takeover finds that the
    lease is still valid.
    """
    run = working_set.runs.get(command.fence.run_id)
    if run is None or not _may_end(working_set, run, command):
        return c.Refused(c.Refusal.NOT_OWNER, run.state if run else None)
    outcome, state = command.outcome, command.state
    if outcome is AttemptOutcome.EXPIRED and run.releasing:
        outcome, state = AttemptOutcome.RELEASED, RunState.PENDING
    _settle_by_evidence(working_set, run)
    _end_requests(working_set, run, command.dead_owners)
    _hold(working_set, run, command.holds)
    held_until = _held_until(working_set, run, command)
    if _must_hold(working_set, run, command, outcome, state) and not resumes_soon(
        working_set, run.id, command.wait
    ):
        state, held_until = RunState.HELD, FOREVER
        outcome = outcome if outcome is AttemptOutcome.EXPIRED else AttemptOutcome.HELD
    elif state is RunState.HELD and held_until is None:
        state = RunState.PENDING  # The decision arrived while the attempt was ending.
    waiting = None if command.wait is None else parked(working_set, run.id, command.wait)
    if state is RunState.WAITING and waiting is None:
        state = RunState.PENDING
    if run.cancel_requested and state is not RunState.SUCCEEDED:
        state = RunState.CANCELLED
    _close_attempt(working_set, run, outcome, command.error)
    _count(run, outcome)
    if outcome is AttemptOutcome.WAITED and command.got_on:
        run.errors = run.crashes = 0
    if command.delay > 0 or (state is RunState.PENDING and not _keeps_its_place(run, outcome)):
        run.due_at = working_set.now + command.delay
    elif state is RunState.PENDING:
        run.due_at = min(run.due_at, working_set.now)  # The clock may have been set back.
    if state is RunState.WAITING and waiting is not None:
        run.due_at = FOREVER if waiting.until is None else waiting.until
    if state is RunState.HELD and held_until is not None:
        looked_up = (
            command.state is RunState.HELD and command.delay > 0
        )  # Otherwise the delay is the backoff after an error.
        run.due_at = min(held_until, working_set.now + command.delay) if looked_up else held_until
    _move(working_set, run, state, error=command.error, result=command.result, waiting=waiting)
    if state is RunState.FAILED and command.on_dead is not None:
        child = command.on_dead
        if (child.scope or "", child.idempotency_key or "") not in working_set.keys:
            _insert(working_set, (child,), child.scope or "", child.idempotency_key, "{}")
    return c.RunMoved(state)


def _may_end(working_set: WorkingSet, run: RunRow, command: c.EndAttempt) -> bool:
    """Whether the caller owns this attempt, or is taking it over from a dead or expired owner."""
    if command.guard is c.Guard.OWNER:
        return working_set.owns(command.fence)
    return (
        run.state is RunState.RUNNING
        and run.attempt == command.fence.attempt
        and working_set.lapsed(run, command.dead_owners)
    )


def _settle_by_evidence(working_set: WorkingSet, run: RunRow) -> None:
    """Settle the effects that have a late outcome, now that no attempt is executing them."""
    for effect in list(working_set.unsettled(run.id)):
        if effect.late_attempt is not None:
            settle_by_late_outcome(working_set, effect)
            working_set.change_effect(effect)


def _end_requests(working_set: WorkingSet, run: RunRow, dead_owners: frozenset[str]) -> None:
    """Mark a dead owner's requests as ended. An owner whose lease merely expired may still be sending."""
    if run.owner not in dead_owners:
        return
    for effect in list(working_set.unsettled(run.id)):
        if run.attempt in effect.executing:
            effect.executing = tuple(number for number in effect.executing if number != run.attempt)
            working_set.change_effect(effect)


def _hold(working_set: WorkingSet, run: RunRow, keys: tuple[str, ...]) -> None:
    """Make these effects wait for a decision, even if their declared policy is to resend."""
    for effect in list(working_set.unsettled(run.id)):
        if effect.key in keys and effect.policy is not Policy.HOLD:
            effect.policy = Policy.HOLD
            working_set.change_effect(effect)


def _must_hold(
    working_set: WorkingSet, run: RunRow, command: c.EndAttempt, outcome: AttemptOutcome, state: RunState
) -> bool:
    """Whether an effect in doubt must hold the run instead of letting it end or retry pointlessly.

    The run is also held rather than parked, because a wait can take days and an operator must know now.
    """
    if state in (RunState.SUCCEEDED, RunState.FAILED, RunState.WAITING):
        return undecided(working_set, run.id)
    raised = state is RunState.PENDING and outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT)
    return raised and not command.side_by_side and needs_decision(working_set, run.id)


def _held_until(working_set: WorkingSet, run: RunRow, command: c.EndAttempt) -> float | None:
    """Return when the hold expires (the earliest question expiry), or None if nothing holds the run.

    Any single answer resumes the run, because a concurrent call may need only that answer.
    """
    unsettled = {effect.key for effect in working_set.unsettled(run.id)}
    if not unsettled.issuperset(command.holds):
        return None
    if command.asks:
        return open_until(working_set, run.id, command.asks, FOREVER)
    return FOREVER if needs_decision(working_set, run.id) else None


def undecided(working_set: WorkingSet, run_id: str) -> bool:
    """Whether the run has an effect in doubt whose policy is not to resend."""
    return any(effect.policy is not Policy.RESEND for effect in working_set.unsettled(run_id))


def needs_decision(working_set: WorkingSet, run_id: str) -> bool:
    """Whether the run has an effect in doubt that no further attempt or look-up would settle."""
    return any(effect.policy is Policy.HOLD for effect in working_set.unsettled(run_id))


def doubts_that_hold(effects: Iterable[EffectRow], *, asked: bool) -> list[str]:
    """Return the keys of the effects in doubt that hold a run. ``asked`` means a question also holds it.

    Resendable effects never hold a run. An effect awaiting a look-up holds it only if it would otherwise end.
    """
    doubts = [effect for effect in effects if effect.unsettled and effect.policy is not Policy.RESEND]
    for_a_person = [effect.key for effect in doubts if effect.policy is Policy.HOLD]
    return for_a_person if for_a_person or asked else [effect.key for effect in doubts]


def resume_if_decided(working_set: WorkingSet, run: RunRow) -> None:
    """Resume a run after a decision, if the run is held or is waiting for the effect just resolved."""
    if run.waiting is not None and run.waits_for_doubt:
        if not is_open(working_set, run.id, run.waiting.key):
            wake(working_set, run)
        return
    if run.state is RunState.HELD:
        run.due_at = working_set.now
        run.crashes = 0  # After a decision, the run gets at least one more attempt.
        _move(working_set, run, RunState.PENDING)


def wake(working_set: WorkingSet, run: RunRow) -> None:
    run.due_at = working_set.now
    _move(working_set, run, RunState.PENDING)


def _close_attempt(
    working_set: WorkingSet, run: RunRow, outcome: AttemptOutcome, error: ErrorInfo | None
) -> None:
    """Record how the attempt ended, and clear the run's owner and lease."""
    working_set.ended.append(
        AttemptRow(run.id, run.attempt, run.owner or "", "", working_set.now, working_set.now, outcome, error)
    )
    run.attempt_outcome = outcome
    run.owner = None
    run.lease_expires = 0.0
    run.lease_clock = ""
    run.releasing = False


def _count(run: RunRow, outcome: AttemptOutcome) -> None:
    """Count an error or a crash; a release, a hold, a wait and a cancel count as neither."""
    if outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT):
        run.errors += 1
    elif outcome is AttemptOutcome.EXPIRED:
        run.crashes += 1


def _keeps_its_place(run: RunRow, outcome: AttemptOutcome) -> bool:
    """Whether the run keeps its position in the queue instead of moving to the back.

    A run that raised an error or crashed repeatedly moves to the back, so it can't starve other runs. A run
    that only lost its process may have an effect in doubt, which should not wait behind the whole queue.
    """
    crashed_before = run.crashes >= c.SUSPECT_CRASHES
    return outcome is AttemptOutcome.RELEASED or (outcome is AttemptOutcome.EXPIRED and not crashed_before)


def _move(
    working_set: WorkingSet,
    run: RunRow,
    state: RunState,
    *,
    error: ErrorInfo | None = None,
    result: bytes | None = None,
    waiting: WaitRow | None = None,
) -> None:
    """Set the run's state, and set or clear its error, result, timestamps and wait to match."""
    run.state = state
    run.error = error if state is not RunState.SUCCEEDED else None
    run.result = result if state is RunState.SUCCEEDED else None
    run.finished_at = working_set.now if state.ended else None
    run.waits_since = working_set.now if state is RunState.PENDING else None
    run.waiting = waiting if state is RunState.WAITING else None
    if state.ended:
        run.cancel_requested = False
    working_set.change_run(run)


def cancel(working_set: WorkingSet, command: c.CancelRun) -> c.Outcome:
    """Cancel a run immediately if it has no live owner. Otherwise request that the owner stop the attempt.

    ``force`` closes the attempt without waiting for the owner, whose later outcomes are kept as evidence. An
    ended run is left as it is (``changed`` is false). The only refusal is ``NOT_FOUND``.
    """
    run = working_set.runs.get(command.run_id)
    if run is None:
        return c.Refused(c.Refusal.NOT_FOUND)
    if run.state.ended:
        return c.RunMoved(run.state, changed=False)
    if run.state is RunState.RUNNING:
        lapsed = working_set.lapsed(run, command.dead_owners)
        if not lapsed and not command.force:
            run.cancel_requested = True
            working_set.change_run(run)
            return c.RunMoved(RunState.RUNNING)
        _settle_by_evidence(working_set, run)
        _end_requests(working_set, run, command.dead_owners)
        _close_attempt(working_set, run, AttemptOutcome.EXPIRED if lapsed else AttemptOutcome.CANCELLED, None)
    _move(working_set, run, RunState.CANCELLED, error=run.error)
    return c.RunMoved(RunState.CANCELLED)


def retry(working_set: WorkingSet, command: c.RetryRun) -> c.Outcome:
    """Restart a failed or cancelled run, and reset its error and crash counts.

    The journal is kept, so completed effects aren't resent. A running run is restarted only if its ownership
    has lapsed or ``force`` is set, and is otherwise refused as ``OWNER_ALIVE``. A run in any other state is
    refused as ``WRONG_STATE``, and an unknown run as ``NOT_FOUND``.
    """
    run = working_set.runs.get(command.run_id)
    if run is None:
        return c.Refused(c.Refusal.NOT_FOUND)
    if run.state is RunState.RUNNING:
        lapsed = working_set.lapsed(run, command.dead_owners)
        if not lapsed and not command.force:
            return c.Refused(c.Refusal.OWNER_ALIVE, run.state)
        _settle_by_evidence(working_set, run)
        _end_requests(working_set, run, command.dead_owners)
        _close_attempt(working_set, run, AttemptOutcome.EXPIRED if lapsed else AttemptOutcome.CANCELLED, None)
    elif run.state not in (RunState.FAILED, RunState.CANCELLED):
        return c.Refused(c.Refusal.WRONG_STATE, run.state)
    else:
        make_void(working_set, run)
    run.errors = run.crashes = 0
    run.cancel_requested = False
    run.due_at = working_set.now
    _move(working_set, run, RunState.PENDING)
    return c.RunMoved(RunState.PENDING)
