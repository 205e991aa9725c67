"""What no command may do to the rows, whoever sends it and whenever it lands: checked once for each pair of
rows and command."""

from __future__ import annotations

from typing import Any

from store.rules.exploration.command_promises import done_as_asked
from store.rules.exploration.ledger import (
    BY_OPERATOR,
    PAUSES,
    PRINTS,
    Due,
    Lapse,
    Later,
    Purged,
    Rows,
    UndoEnds,
    UsedUp,
)
from store.rules.exploration.request_promises import is_timely, noted_as_sent, outcome_noted
from store.rules.exploration.undo_promises import undo_changes

from effectlog._base.model import AttemptOutcome, EffectState, MarkKind, Policy, RunState
from effectlog.store import commands as c
from effectlog.store.rules.approvals import question_of, verdict_of
from effectlog.store.rules.holds_and_waits import FOREVER


def check_edge(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """The promise that this change breaks; empty without one."""
    recorded = isinstance(command, c.Ask)  # That nobody answered in time is final.
    if isinstance(outcome, tuple) and outcome[0] == "refused" and after != before and not recorded:
        return "a refused command changed something"
    if (
        recorded
        and isinstance(outcome, tuple)
        and outcome[:2] == ("refused", c.Refusal.REJECTED)
        and not was_refused(after)
    ):
        return "a request was refused without a no that is recorded"
    if wrongly := _taken_late(before, command, outcome) or _stops_hold(before, command, outcome, after):
        return wrongly
    if isinstance(command, Purged) and after.run is None:
        wanted = ("null" if command.erase else PRINTS, before.row().state) if command.keep_keys else None
        return "" if after.kept_key == wanted else "a purge left another key than it was asked to"
    if isinstance(command, Lapse | Due | Later | Purged | UndoEnds | UsedUp):
        return ""
    if before.run is None:
        return "a purged run came back" if after.run is not None else ""
    if isinstance(command, c.FinishEffect) and (broken := outcome_noted(before, command, outcome, after)):
        return broken
    if broken := undo_changes(before, command, outcome, after) or done_as_asked(
        before, command, outcome, after
    ):
        return broken
    if isinstance(command, c.StartEffect) and outcome[:2] == ("refused", c.Refusal.UNAPPROVED):
        return _refused_for_nothing(before, command)
    if after == before:
        return ""
    for check in (
        _run_changes,
        _effect_changes,
        noted_as_sent,
        _rows_agree,
        _counts_agree,
        _marks_stay,
        _waits_end,
        _people_are_heeded,
    ):
        if broken := check(before, command, outcome, after):
            return broken
    return ""


def _stops_hold(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    if isinstance(command, c.StartEffect | c.CountLookUp) and outcome[0] != "refused" and before.stop:
        if before.stop == BY_OPERATOR or before.limited:
            return "a request or a look-up starts while its destination is paused"
        if isinstance(command, c.CountLookUp):
            return "a look-up uses up the probe" if after.limited else ""
        return "" if after.limited else "a probe starts without the next pause"
    if isinstance(command, c.EndAttempt) and outcome[0] == "moved" and command.wait and command.wait.stopped:
        if after.row().waiting is not None and not after.stop:
            return "a run parks for a pause that has ended"
        if after.row().errors > before.row().errors:
            return "a pause uses up an attempt"
    return ""


def _run_changes(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    was, now = before.row(), after.row()
    closes = isinstance(command, c.CancelRun) and command.failed_in is not None  # It has its own promise.
    if was.state.ended and now.state is not was.state and not (closes or isinstance(command, c.RetryRun)):
        return "a terminal state was left by something else than retry"
    if was.state.ended and after.result != before.result and not isinstance(command, c.RetryRun):
        return "the result of an ended run changed"
    if now.attempt < was.attempt or now.attempt > was.attempt + 1:
        return "a fence was left out or given out twice"
    if now.attempt != was.attempt and not isinstance(command, c.Claim):
        return "something else than a claim made an attempt"
    if isinstance(command, c.Claim) and (
        was.state not in (RunState.PENDING, RunState.WAITING, RunState.HELD) or was.due_at > before.now
    ):
        return "a run that was not due was claimed"
    if isinstance(command, c.EndAttempt) and command.fence.attempt != was.attempt:
        return "a stale fence ended an attempt"
    if (
        was.cancel_requested
        and isinstance(command, c.EndAttempt)
        and now.state in (RunState.PENDING, RunState.HELD, RunState.WAITING)
    ):
        return "a run that was to be cancelled goes on"
    if was.cancel_requested and now.state is RunState.RUNNING and not now.cancel_requested:
        return "a wish to cancel was forgotten"
    return ""


def _rows_agree(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    run, effect = after.row(), after.effect()
    going_on = [number for number, _, ended in after.attempts if ended is None]
    if [number for number, _, _ in after.attempts] != list(range(1, run.attempt + 1)):
        return "an attempt is missing"
    if going_on != ([run.attempt] if run.state is RunState.RUNNING else []):
        return "the attempts and the run disagree"
    if (run.state is RunState.RUNNING) != (run.owner is not None):
        return "the owner and the state disagree"
    if run.state.ended != (run.finished_at is not None):
        return "the end and the state disagree"
    undecided = effect is not None and effect.unsettled and effect.policy is not Policy.RESEND
    entered = run.state is not before.row().state
    if entered and run.state in (RunState.SUCCEEDED, RunState.FAILED) and undecided:
        return f"a run ended {run.state.value} over an undecided doubt"
    if run.state is RunState.HELD and not undecided and run.due_at > after.now and not open_question(after):
        return "a run is held, and nobody can decide anything"
    if effect is not None and (effect.open_requests > 0) != effect.unsettled:
        return "the open requests and the state of the effect disagree"
    if effect is not None and not 0 <= effect.open_requests <= effect.requests:
        return "the requests are counted wrongly"
    if (
        (
            entered
            and run.state is RunState.SUCCEEDED
            and effect is not None
            and effect.state is EffectState.COMPLETED
        )
        and after.result not in (effect.result, b"null")
        and not _without_the_effect(command)
    ):
        return "the run's result is not what a replay returns"
    if (
        entered
        and run.state is RunState.FAILED
        and isinstance(command, c.EndAttempt)
        and command.on_dead is not None
    ) and (command.on_dead.scope, command.on_dead.idempotency_key) not in after.children:
        return "a dead letter without its on_dead run"
    return ""


def _without_the_effect(command: Any) -> bool:
    return not isinstance(command, c.EndAttempt)


def _effect_changes(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    was, now = before.effect(), after.effect()
    if was is None or now is None:
        return "an effect was lost" if was is not None else ""
    if now != was and now.version <= was.version:
        return "an effect changed and its version does not tell"
    lines, lines_now = (set((row.evidence or "").splitlines()) for row in (was, now))
    if not lines <= lines_now:
        return "evidence was lost"
    if (
        was.late_attempt is not None
        and was.late_result != now.late_result
        and not _kept(was.late_result, now, lines_now)
    ):
        return "the value of a late outcome was lost"
    if was.state is EffectState.COMPLETED:
        given = isinstance(command, c.SettleEffect) and was.result_error is not None
        if (now.state, now.result) != (was.state, was.result) and not given:
            return "a completed record changed"
        if now.requests != was.requests and not _never_made(command):
            return "a request was counted after a completed record"
        if now.resolved_by != was.resolved_by and not given:
            return "who decided was overwritten"
    if was.final and now.state is not was.state and now.state is not EffectState.COMPLETED:
        return "a failure for good was taken back"
    decided_anew = was.resolved_by is not None and now.resolved_by != was.resolved_by
    if decided_anew and not any(was.resolved_by in line for line in lines_now):
        return "what was decided was overwritten without a trace"
    if isinstance(command, c.FinishEffect) and command.outcome is c.RequestOutcome.COMPLETED:
        if not _kept(command.result, now, lines_now):
            return "a reported value was dropped"
        became = was.state is not EffectState.COMPLETED and now.state is EffectState.COMPLETED
        in_time = was.unsettled and is_timely(before, command)
        if became and in_time == (now.resolved_by or "").startswith("late outcome"):
            return "a late outcome was taken as timely, or one in time as late"
    if now.requests < was.requests and not _never_made(command):
        return "a request is not counted any more"
    return ""


def _kept(value: bytes | None, row: Any, lines: set[str]) -> bool:
    return value in (row.result, row.late_result) or any((value or b"").decode() in line for line in lines)


def _never_made(command: Any) -> bool:
    return isinstance(command, c.FinishEffect) and command.outcome is c.RequestOutcome.NOT_MADE


def _counts_agree(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """What is kept twice must be the same in both places, and what is counted must be what happened."""
    was, now = before.row(), after.row()
    of_attempts = after.attempts[-1][2] if after.attempts else None
    if now.attempt_outcome != of_attempts:
        return "the run does not know how its attempt ended, so late outcomes are taken as timely"
    if now.state is not RunState.RUNNING and (now.lease_expires, now.lease_clock, now.releasing) != (
        0.0,
        "",
        False,
    ):
        return "a lease is left where nobody executes"
    if now.owner is not None and now.owner != after.attempts[-1][1]:
        return "the attempt names another owner than the run"
    if any(owner != after.attempts[number - 1][1] for number, owner, _ in before.attempts):
        return "an attempt's owner was forgotten"
    ended = was.state is RunState.RUNNING and now.state is not RunState.RUNNING
    if isinstance(command, c.RetryRun):
        errors, crashes = 0, 0
    else:
        child = getattr(command, "on_dead", None)
        not_yet_undone = now.state is RunState.HELD and child is not None and child.task.startswith("undo:")
        counted = command.outcome if not_yet_undone else of_attempts
        errors = was.errors + (ended and counted in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT))
        crashes = was.crashes + (
            ended and isinstance(command, c.EndAttempt) and of_attempts is AttemptOutcome.EXPIRED
        )
        if was.state is RunState.HELD and now.state is RunState.PENDING:
            crashes = 0
        if ended and of_attempts is AttemptOutcome.WAITED and getattr(command, "got_on", False):
            errors = crashes = 0
    if (now.errors, now.crashes) != (errors, crashes):
        return "errors or crashes are counted wrongly"
    effect = after.effect()
    dead = getattr(command, "dead_owners", frozenset())
    if (
        ended
        and was.owner in dead
        and effect is not None
        and effect.unsettled
        and was.attempt in effect.executing
    ):
        return "a dead owner is said to execute a request"
    known = before.effect()
    still = known is not None and known.unsettled and effect is not None and effect.unsettled
    if ended and was.owner not in dead and still and known.executing != effect.executing:
        return "a request that may be under way is not said to be executed any more"
    return ""


def _marks_stay(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """The first value of a mark stays, and a deadline is only over once it is, without an answer in time."""
    if not set(before.marks) <= set(after.marks):
        return "a mark changed or was lost"
    for mark in set(after.marks) - set(before.marks):
        if mark.at != before.now:
            return "a mark does not bear the store's time"
        if mark.kind is not MarkKind.OVER:
            continue
        timer, answer = before.mark(MarkKind.TIMER, mark.key), before.mark(MarkKind.SIGNAL, command.signal)
        if timer is None or timer.end > before.now:
            return "a deadline was over before its time"
        if answer is not None and answer.at <= timer.end:
            return "a deadline was over, though the answer had come in time"
    return ""


def _waits_end(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """No run waits for what has come, none is due later than its time, and none wakes for nothing."""
    was, now = before.row(), after.row()
    if (now.state is RunState.WAITING) != (now.waiting is not None):
        return "the state and what it waits for disagree"
    if now.waiting is not None:
        awaited = now.waiting
        if awaited.kind is MarkKind.SIGNAL and after.mark(MarkKind.SIGNAL, awaited.key) is not None:
            return "a run waits for a signal that has come"
        if awaited.kind is MarkKind.DOUBT and not _is_in_doubt(after):
            return "a run waits for a doubt that has been answered"
        timer = after.mark(MarkKind.TIMER, awaited.deadline or awaited.key)
        until = awaited.until if awaited.kind in PAUSES else timer and timer.end
        if now.due_at != (FOREVER if until is None else until) or awaited.until != until:
            return "a run is due at another time than its wait is over"
        if now.due_at <= after.now and was.state is RunState.RUNNING:
            return "a run was parked for a time that has come"
    elif was.waiting is not None and now.state is RunState.PENDING:
        sent = isinstance(command, c.Mark) and (command.kind, command.key) == (
            was.waiting.kind,
            was.waiting.key,
        )
        sent = sent or (was.waiting.kind is MarkKind.DOUBT and not _is_in_doubt(after))
        return "" if sent and now.due_at <= after.now else "a run woke up for nothing, or is not due"
    return ""


def _is_in_doubt(rows: Rows) -> bool:
    effect = rows.effect()
    return effect is not None and effect.unsettled


# --- approvals ---------------------------------------------------------------------------------


def open_question(rows: Rows) -> Any:
    """The question that waits for an answer; None without one."""
    asked = rows.question() if rows.marks else None
    if asked is None or rows.mark(MarkKind.ANSWER, asked.key) or rows.mark(MarkKind.VOID, asked.key):
        return None
    until = question_of(asked).until
    return asked if until is None or until > rows.now else None


def _people_are_heeded(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """No request without an approval of just that one, no question twice, and no answer to what is over."""
    asked, effect = before.question() if before.marks else None, before.effect()
    new = {mark.kind: mark for mark in set(after.marks) - set(before.marks)}
    if isinstance(command, c.StartEffect) and (asked or command.question) and not _is_in_doubt(before):
        return _why_unapproved(before, command, asked, effect)
    if expired := _expired_early(before, new.get(MarkKind.ANSWER)):
        return expired
    if MarkKind.QUESTION in new:
        if before.row().cancel_requested:
            return "a person was asked about a run that is to be cancelled"
        if _is_in_doubt(before):
            return "a person was asked about a doubt as if nothing had been sent"
        if open_question(before):
            return "a person was asked anew while the question was open"
        if asked and _nobody_answered(before, asked):
            return "a person was asked anew though nobody had answered in time"
        answer = asked and before.mark(MarkKind.ANSWER, asked.key)
        if answer and not verdict_of(answer).approved:
            return "a person was asked anew after a no"
    if isinstance(command, c.AnswerQuestion) and MarkKind.ANSWER in new:
        if new[MarkKind.ANSWER].key != getattr(open_question(before), "key", None):
            return "an answer was taken for a question that is not open"
        if before.row().state.ended:
            return "an answer was taken for a run that has ended"
        if (
            before.row().state is RunState.HELD
            and after.row().state is RunState.HELD
            and not _undecided(after)
        ):
            return "a run is held for a question that has its answer"
    if isinstance(command, c.RetryRun) and before.row().state.ended:
        for question in (mark for mark in before.marks if mark.kind is MarkKind.QUESTION):
            answer = before.mark(MarkKind.ANSWER, question.key)
            rejected = answer and not verdict_of(answer).approved
            if not rejected and after.mark(MarkKind.VOID, question.key) is None:
                return "an approval of before counts for a run that began anew"
    return ""


def _nobody_answered(rows: Rows, asked: Any) -> bool:
    return not rows.mark(MarkKind.ANSWER, asked.key) and not rows.mark(MarkKind.VOID, asked.key)


def _taken_late(before: Rows, command: Any, outcome: Any) -> str:
    """An answer after the deadline is none that came in time."""
    if not (isinstance(command, c.Mark) and command.kind is MarkKind.OVER and isinstance(outcome, tuple)):
        return ""
    timer = before.mark(MarkKind.TIMER, command.key)
    mark = outcome[4] if outcome[:2] == ("refused", c.Refusal.CHANGED) else None
    late = mark is not None and timer is not None and mark.at > timer.end
    return "an answer that came after the deadline counts as one in time" if late else ""


def was_refused(rows: Rows) -> bool:
    """Whether a person said no to the newest question, or nobody answered it in time."""
    asked = rows.question()
    answer = asked and rows.mark(MarkKind.ANSWER, asked.key)
    return bool(answer) and not verdict_of(answer).approved


def _expired_early(before: Rows, answer: Any) -> str:
    asked = before.question() if answer and verdict_of(answer).expired else None
    until = asked and question_of(asked).until
    return "a question expired before its time" if asked and (until is None or until > before.now) else ""


def _undecided(rows: Rows) -> bool:
    effect = rows.effect()
    return effect is not None and effect.unsettled and effect.policy is not Policy.RESEND


def _refused_for_nothing(before: Rows, command: Any) -> str:
    """A request may be refused for want of an approval only if one is asked for and missing."""
    asked = before.question() if before.marks else None
    wanted = bool(asked or command.question) and _why_unapproved(before, command, asked, before.effect())
    return "" if wanted else "a request was refused that needs no approval"


def _why_unapproved(before: Rows, command: Any, asked: Any, effect: Any) -> str:
    """What is wrong with the approval of a request that is no resend, and has been started."""
    if asked is None:
        return "a request was started that nobody was asked about"
    answer, question = before.mark(MarkKind.ANSWER, asked.key), question_of(asked)
    if answer is None or not verdict_of(answer).approved:
        return "a request was started without an approval"
    if before.mark(MarkKind.VOID, asked.key) is not None:
        return "a request was started with an approval from before the run ended"
    if effect is not None and effect.attempt > question.attempt:
        return ""  # It covers what is tried again after a definite failure.
    if question.within is not None and before.now > answer.at + question.within:
        return "a request was started with an approval that had expired"
    if command.question is None or command.question.fingerprints != question.fingerprints:
        return "a request was started with other arguments than were approved"
    return ""
