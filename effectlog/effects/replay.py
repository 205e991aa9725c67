"""A completed effect's recorded result for a later call: the value that the first one got, or why not."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import json

from effectlog.codec import convert, declared, misfit
from effectlog.errors import DecodingError, EncodingError
from effectlog.model import UNREADABLE_HERE
from effectlog.printable import effect_command
from effectlog.store.rules.late_outcomes import is_late_outcome

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt
    from effectlog.decorators.spec import EffectCall
    from effectlog.errors import EffectLogControl
    from effectlog.store.rows import EffectRow

_FIRST_PAUSE, _LONGEST_PAUSE = 5.0, 300.0
"""Seconds before a run is offered again of which something could not be read here."""


def replay(attempt: Attempt, call: EffectCall, effect: EffectRow) -> Any:
    """What the completed effect returned, as the call's function declares it; nothing is sent."""
    if effect.result is None:
        raise unstorable(attempt.run_id, call.key, effect.result_error or "")
    try:
        value = attempt.runtime.codec.decode(effect.result, call.spec.returns.value)
    except DecodingError as error:
        if error.damaged:
            raise _unreadable(attempt, call, error) from error
        raise _given_back(
            attempt,
            f"{error}; it is in the recorded result of effect {call.key!r}, so only a process that knows it "
            "can go on",
        ) from error
    return _as_declared(attempt, call, effect, value)


def unstorable(run_id: str, key: str, problem: str, cause: Exception | None = None) -> EncodingError:
    """The error for a completed effect whose result is not there, the first time and on every replay."""
    command = effect_command("resolve", run_id, key, "--applied JSON --by YOU")
    return EncodingError(
        f"effect {key!r} of run {run_id} was completed, but its result could not be stored: {problem}. It is "
        f"not sent again; supply the value with '{command}'",
        path=getattr(cause, "path", "result"),
        type_name=getattr(cause, "type_name", ""),
        effect_key=key,
    )


def _given_back(attempt: Attempt, reason: str) -> EffectLogControl:
    """Give the run back, for another process may know better what to make of it; no attempt is used."""
    attempt.unreadable_here = True
    attempt.refuse(reason, back_in=_pause(attempt))
    return attempt.signal()


def _pause(attempt: Attempt) -> float:
    """Twice as long after each attempt in a row that could not read it: what helps is a deploy."""
    return float(min(_FIRST_PAUSE * 2 ** attempt.run.ended_in_a_row(UNREADABLE_HERE), _LONGEST_PAUSE))


def _unreadable(attempt: Attempt, call: EffectCall, error: DecodingError) -> DecodingError:
    return DecodingError(
        f"the recorded result of effect {call.key!r} of run {attempt.run_id} is damaged in the store, and "
        f"the effect is not sent again: {error}",
        path=error.path,
        type_name=error.type_name,
        damaged=True,
    )


def _as_declared(attempt: Attempt, call: EffectCall, effect: EffectRow, value: Any) -> Any:
    """The value, if it is what the effect is declared to return now; else the run is given back.

    What was decided is converted first: whoever did may not have had this code at hand.
    """
    returns = call.spec.returns.value
    if effect.resolved_by is None:
        # What did not fit when it was recorded was good enough for the caller then, and is so now.
        found = None if effect.result_error is not None else misfit(value, returns)
        if found is None:
            return value
        raise _given_back(
            attempt,
            f"the recorded result of effect {call.key!r} is {found}, and {call.spec.name} is now declared to "
            f"return {declared(returns)}; it is not sent again. Deploy a declaration that takes in both, or "
            "the earlier one, and the run goes on",
        )
    if is_late_outcome(effect.resolved_by):
        return value
    try:
        return as_answered(value, returns)
    except DecodingError as error:
        raise _given_back(
            attempt,
            f"effect {call.key!r} was resolved by {effect.resolved_by} with a value that {call.spec.name} is "
            f"not declared to return: {error}. Deploy a declaration that takes it in, and the run goes on",
        ) from error


def as_answered(value: Any, returns: Any) -> Any:
    """What somebody answered, as the effect returns it. Raises DecodingError.

    A text may stand for a number: the cells of an export are texts, whatever they hold.
    """
    try:
        return convert(value, returns)
    except DecodingError:
        number = _number(value) if isinstance(value, str) else None
        if number is None:
            raise
        return convert(number, returns)


def _number(text: str) -> int | float | None:
    try:
        return json.decode(text, type=int | float)
    except msgspec.DecodeError:
        return None
