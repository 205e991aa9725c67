"""Warns of an effect or a task that writes into its argument, because a replay skips that write."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from effectlog._base.user_warnings import warn
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.decorators.stored_arguments import argument_fingerprints
from effectlog._core.effects.call_state import CallState
from effectlog._core.engine.runtime import Runtime
from effectlog.codec import JsonCodec, fingerprint
from effectlog.codec.orm_rows import WatchedRows
from effectlog.errors import EncodingError


def watch(state: CallState) -> dict[str, WatchedRows]:
    """Return the arguments to check. To save time, only an effect's 1st, 2nd, 4th, 8th... call has any."""
    calls, call = state.attempt.runtime.effect_calls, state.call
    number = calls[call.spec.name] + 1
    if not number & (number - 1) and not state.attempt.task.only_sends:  # There, no code follows the effect.
        with suppress(Exception):  # The request is recorded as started, so it must be made.
            if watched := {name: WatchedRows(call.arguments[name]) for name in call.fingerprints}:
                return watched  # ``check_effect`` counts it, so that a failed request passes its turn on.
    calls[call.spec.name] = number
    return {}


def check_effect(state: CallState) -> None:
    """Warn if an argument has changed since ``watch``, and the call has its outcome."""
    attempt, effect = state.attempt, state.spec.name
    if not attempt.has_returned(state.call.key):
        return
    attempt.runtime.effect_calls[effect] += 1
    for name, rows in state.watched.items():
        if _has_changed(state, name, rows):
            state.warn(
                "changed-argument",
                f"effect {effect} of run {attempt.run_id} changed its argument {name!r}, which a replay won't do. "
                "Return the new value, and assign it in the task. If the task doesn't need it, change a copy",
                name,
            )


def _has_changed(state: CallState, name: str, rows: WatchedRows) -> bool:
    try:
        value, before = state.call.arguments[name], state.call.fingerprints[name]
        return rows.has_unsaved() or (not rows.mapped and fingerprint(value) != before)
    except Exception as error:  # The caller must get the outcome, whatever happens here.
        return isinstance(error, EncodingError)  # The argument had a fingerprint before.


def check_task(runtime: Runtime, task: TaskSpec, given: Any, left: Any, unsaved: list[str]) -> None:
    """Compare a plain call's arguments with what the body has left. ``unsaved`` names fields of rows."""
    problems = [f"{', '.join(unsaved)} without saving; call save() inside the task"] if unsaved else []
    if left is not given:
        with suppress(EncodingError):
            before, after = argument_fingerprints(task, given), argument_fingerprints(task, left)
            differ = [one for one in before if before[one] != after.get(one, before[one])]
            # Lazy text reaches the task translated. That changes its fingerprint, but not what is stored.
            encode = JsonCodec().encode
            if changed := ", ".join(one for one in differ if encode(given[one]) != encode(left[one])):
                problems.append(f"its argument {changed}. A task gets a copy, so return the changed value")
    for problem in problems:
        if runtime.is_first("task-changed-argument", task.name, problem):
            warn("task-changed-argument", f"task {task.name} changed {problem}")
