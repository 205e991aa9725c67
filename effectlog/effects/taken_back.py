"""Puts an effect back in doubt and holds the run if a person's answer has the wrong type.

An answer is never withdrawn if an earlier version of the task may have acted on it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from effectlog.effects.replay import as_answered
from effectlog.effects.sync_or_async import Commit, Sleep
from effectlog.error_info import MESSAGE_LIMIT, storable
from effectlog.errors import DecodingError
from effectlog.model import UNFIT_ANSWER, ErrorInfo, MarkKind
from effectlog.printable import shell_word
from effectlog.store import commands as c
from effectlog.store.rules.taken_back import is_answered
from effectlog.store.store_flag import store_flag

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt
    from effectlog.effects.call_state import CallState
    from effectlog.effects.sync_or_async import Operations
    from effectlog.store.rows import EffectRow

logger = logging.getLogger("effectlog")

_TURN = 0.02
"""Seconds to allow for concurrent effect calls to start."""


def take_back_unfit(call: CallState, effect: EffectRow) -> Operations:
    """Reopen the doubt if the answer doesn't fit the return type. Return False if the answer is kept."""
    problem = _problem(call, effect) if is_answered(effect) else None
    if problem is None:
        return False
    try:
        return (yield from _take_back(call, effect, problem))
    except asyncio.CancelledError:
        if call.attempt.interrupted:
            raise
        # A caller that catches a timeout could run a fallback and, for example, pay twice.
        call.attempt.refuse(f"effect {effect.key!r} is in doubt again, and its caller was cancelled")
        raise call.attempt.signal() from None


def _take_back(call: CallState, effect: EffectRow, problem: str) -> Operations:
    if _followed(call.attempt, effect):
        yield Sleep(call.attempt, _TURN)
        if _followed(call.attempt, effect):
            return False
    logger.warning(
        # Don't log the reason, because it may contain the value that the person entered.
        "effectlog: the answer of %s to effect %r of run %s doesn't fit the return type of %s, so the "
        "effect is in doubt again; run 'effectlog show %s%s' for details",
        effect.resolved_by,
        effect.key,
        call.attempt.run_id,
        call.spec.name,
        call.attempt.run_id,
        store_flag(call.attempt.store_name),
        extra=call.extra,
    )
    error = ErrorInfo(UNFIT_ANSWER, storable(problem[:MESSAGE_LIMIT]))
    outcome = yield Commit(
        call.attempt, c.ReopenEffect(call.attempt.fence, effect.key, effect.version, error)
    )
    if isinstance(outcome, c.EffectStored):
        call.attempt.learn(outcome.effect)
    elif isinstance(outcome, c.Refused) and outcome.reason is c.Refusal.CHANGED:
        call.attempt.relearn(effect.key, outcome.effect)
    else:
        raise call.attempt.lose()
    return True


def _problem(call: CallState, effect: EffectRow) -> str | None:
    """Explain why the answer doesn't fit the return type and how to fix it. Return None if it fits."""
    returns = call.spec.returns.value
    try:
        value = call.attempt.runtime.codec.decode(effect.result or b"", returns)
    except DecodingError:
        return None  # Another process may be able to decode the value.
    try:
        as_answered(value, returns)
    except DecodingError as error:
        run_id = call.attempt.run_id
        return (
            f"{effect.resolved_by} answered with what {call.spec.name} is not declared to return: {error}. Nothing "
            "is sent; give the right answer with "
            f"'effectlog resolve {run_id} {shell_word(effect.key)} --applied JSON --by YOU'"
        )
    return None


def _followed(attempt: Attempt, effect: EffectRow) -> bool:
    """Whether the journal has records newer than the answer that this attempt has not reached yet."""
    answered = effect.finished_at or 0.0
    effects = [other for key, other in list(attempt.journal.items()) if key not in attempt.called]
    marks = attempt.waits.not_reached(MarkKind.TIMER, MarkKind.FACT, MarkKind.RESULT)
    return any(other.started_at >= answered for other in effects) or any(
        mark.at >= answered for mark in marks
    )
