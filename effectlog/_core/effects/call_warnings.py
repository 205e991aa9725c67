"""The checks around one effect call, in the order in which the protocol calls them."""

from __future__ import annotations

import time

from effectlog._base.printable import counted
from effectlog._base.user_warnings import is_first_in_process, warn
from effectlog._core.attempt.body import running_loop
from effectlog._core.decorators.effect_warnings import past_horizon
from effectlog._core.effects import key_warnings
from effectlog._core.effects.call_state import CallState

_BLOCKS_AFTER = 0.1
"""Seconds that a sync effect must block other attempts on the event loop to cause a warning."""


def before_replay(state: CallState) -> None:
    """Warn of an equal call. It may be a mere duplicate, or a second operation, as on another ``self``."""
    attempt, key = state.attempt, state.call.key
    if key in attempt.journal.answered:
        attempt.warn(
            "key-reused",
            f"effect key {key!r} ({state.spec.name}) was used again in attempt {attempt.fence.attempt} of run "
            f"{attempt.run_id}: the recorded result is returned and nothing is sent. If these are two "
            "operations, add a parameter to the function and its key, with the first call's value as its default",
            key,
        )


def before_request(state: CallState, *, resent: bool) -> None:
    task, spec = state.attempt.task, state.spec
    is_new = spec.destination is not None and is_first_in_process("retry-past-horizon", task.name, spec.name)
    # A patient task is meant to go on until the horizon holds it.
    if is_new and not task.is_patient and (problem := past_horizon(spec, task.retry, f"task {task.name}")):
        warn("retry-past-horizon", problem, task=task.name, effect=spec.name)
    if resent:
        key_warnings.check_resend(state)


def after_sync_call(state: CallState, began: float, credit: float) -> None:
    """Warn if the call has blocked other runs' event loop. Retry delays and look-ups count too."""
    attempt, effect, took = state.attempt, state.spec.name, time.monotonic() - began
    if took < _BLOCKS_AFTER or running_loop() is None or is_first_in_process.is_past("blocks", effect):
        return
    others = len(attempt.host) - 1
    took -= attempt.lease.pause_credit_blocking() - credit  # Don't blame user code for a suspended process.
    if others and took >= _BLOCKS_AFTER and is_first_in_process("blocks", effect):
        warn(
            "sync-effect-blocks",
            f"sync effect {effect} was called in async task {attempt.task.name} and blocked the worker's event "
            f"loop for {took:.2f} s, so {counted(others, 'other run')} had to wait: make the effect 'async def', "
            "call it by 'await asyncio.to_thread(...)', or make the task a plain 'def'",
            **attempt.extra,
        )
