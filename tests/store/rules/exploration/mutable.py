"""Where the explorer's mutants are planted: the rules, and the order in which their callers do things."""

from __future__ import annotations

from typing import Any

from effectlog._core.attempt import concurrent_work as beside_module
from effectlog._core.attempt import writes as writes_module
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.journal import Journal
from effectlog._core.effects import approvals as ask_module
from effectlog._core.effects import call as call_module
from effectlog._core.effects import doubt_policy as policy_module
from effectlog._core.effects import parking as parking_module
from effectlog._core.effects import recorded as recorded_module
from effectlog._core.effects import replay as replay_module
from effectlog._core.effects import settle_doubt as doubt_module
from effectlog._core.effects import waits as waits_module
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.limits import slots as rate_limits_module
from effectlog._core.execution import outcome as outcome_module
from effectlog._core.execution import undo as undo_task
from effectlog._core.execution.takeover import expire
from effectlog._tools.operator import undo_progress
from effectlog.store.rules import approvals as approval_rules
from effectlog.store.rules import effects as effect_rules
from effectlog.store.rules import holds_and_waits as waiting_rules
from effectlog.store.rules import late_outcomes as evidence_rules
from effectlog.store.rules import rate_limits as limit_rules
from effectlog.store.rules import runs as run_rules
from effectlog.store.rules import undo as undo_rules
from effectlog.store.working_set import WorkingSet, insert_runs

MUTABLE: list[Any] = [
    WorkingSet.lapsed,
    WorkingSet.owns,
    WorkingSet.change_effect,
    insert_runs,
    effect_rules.start,
    effect_rules.note_outcome,
    effect_rules._already_recorded,
    effect_rules._record,
    effect_rules._complete,
    effect_rules._fail,
    effect_rules.settle,
    effect_rules._settle_refusal,
    evidence_rules.executing_now,
    evidence_rules.returned,
    evidence_rules.succeed,
    evidence_rules.settle_by_late_outcome,
    evidence_rules.keep_late_value,
    evidence_rules.credit,
    evidence_rules.add_evidence,
    run_rules.create,
    run_rules.claim,
    run_rules.renew,
    run_rules.mark_releasing,
    run_rules.end_attempt,
    run_rules._may_end,
    run_rules._end_requests,
    waiting_rules._must_hold,
    waiting_rules._held_until,
    waiting_rules._undecided,
    waiting_rules._needs_decision,
    waiting_rules.resume_if_decided,
    run_rules._close_attempt,
    run_rules._count,
    run_rules.cancel,
    run_rules.retry,
    waiting_rules.hold_or_park,
    waiting_rules.resume,
    waiting_rules.mark,
    waiting_rules._refusal,
    waiting_rules._not_over,
    waiting_rules._new_mark,
    waiting_rules._parked,
    waiting_rules._end_of_timer,
    waiting_rules._is_unsettled,
    waiting_rules._resumes_soon,
    approval_rules.is_unapproved,
    approval_rules.ask,
    approval_rules._put,
    approval_rules.answer,
    approval_rules._refusal,
    approval_rules.standing,
    approval_rules.open_until,
    approval_rules.is_open,
    approval_rules.make_void,
    approval_rules._expired,
    approval_rules.differing,
    limit_rules.count,
    limit_rules.free_at,
    undo_rules.keep_arguments,
    undo_rules.happened,
    undo_rules.applied_after_all,
    undo_rules.hold_doubts,
    undo_rules.begin,
    undo_rules.undo,
    undo_task._undo_all,
    undo_task._undoables,
    undo_task._last_first,
    undo_task._undo_one,
    undo_task._call_for,
    undo_task._why_unlike,
    undo_progress._is_late,
    replay_module.action_for,
    replay_module._check_same,
    policy_module.decide,
    policy_module.past_horizon,
    doubt_module.stay_in_doubt,
    doubt_module.park_for,
    doubt_module.reread_effect,
    doubt_module.remember,
    doubt_module.recall,
    doubt_module._mark_id,
    doubt_module._miss_conditions,
    doubt_module._settle_not_applied,
    doubt_module.resolve,
    call_module.Call._may_resend,
    call_module.Call._after_store_refused,
    call_module.Call._record_start,
    call_module.Call._take_back,
    call_module.Call._request,
    call_module.Call._until_recorded,
    recorded_module.Recorded.is_pending,
    CallState.finish,
    call_module.Call._check_still_allowed,
    call_module.Call._not_called,
    doubt_module.suspend,
    doubt_module._is_answered_in_place,
    doubt_module.leave,
    beside_module.others_progressing,
    ask_module.ask_first,
    ask_module._is_over,
    ask_module._raise_refused,
    ask_module.check_unchanged,
    ask_module._question,
    rate_limits_module.limit_of,
    rate_limits_module.wait_for_slot,
    rate_limits_module.count_look_up,
    rate_limits_module.note_slow_down,
    waits_module._fact,
    waits_module._sleep,
    waits_module._length,
    waits_module._SignalWait.run,
    waits_module._SignalWait._begin,
    waits_module._SignalWait._decided,
    waits_module._learn,
    writes_module.stopped_by,
    parking_module.park,
    Attempt.check_open,
    Attempt.end_suspended,
    Journal.learn,
    Journal._take_over,
    Journal.settle_left,
    outcome_module.end_of,
    outcome_module._released,
    outcome_module._after_error,
    outcome_module.dead_letter_run,
    expire,
]
