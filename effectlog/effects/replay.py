"""Returns a completed effect's recorded result, or explains why the result can't be used."""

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
"""Seconds before a run can be claimed again after this process failed to read one of its results."""


def replay(attempt: Attempt, call: EffectCall, effect: EffectRow) -> Any:
    """Return the effect's recorded result as the declared return type, without sending a request."""
    if effect.result is None:
        raise unstorable(attempt.run_id, call.key, effect.result_error or "")
    try:
        value = attempt.runtime.codec.decode(effect.result, call.spec.returns.value)
    except DecodingError as error:
        if error.damaged:
            raise _unreadable(attempt, call, error) from error
        raise _given_back(
            attempt,
            f"{error}; the type occurs in the recorded result of effect {call.key!r}, so only a process "
            "that knows it can resume the run",
        ) from error
    return _as_declared(attempt, call, effect, value)


def unstorable(run_id: str, key: str, problem: str, cause: Exception | None = None) -> EncodingError:
    """Return the error for a result that couldn't be stored. The first call and every replay raise it."""
    command = effect_command("resolve", run_id, key, "--applied JSON --by YOU")
    return EncodingError(
        f"effect {key!r} of run {run_id} was completed, but its result could not be stored: {problem}. It is "
        f"not sent again; supply the value with '{command}'",
        path=getattr(cause, "path", "result"),
        type_name=getattr(cause, "type_name", ""),
        effect_key=key,
    )


def _given_back(attempt: Attempt, reason: str) -> EffectLogControl:
    """Release the run without using up an attempt: another process may be able to read the result."""
    attempt.unreadable_here = True
    attempt.refuse(reason, back_in=_pause(attempt))
    return attempt.signal()


def _pause(attempt: Attempt) -> float:
    """Return a delay that doubles with each consecutive failed read, since only a deploy can fix it."""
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
    """Return the value if it matches the effect's current return type. Otherwise release the run.

    A value supplied by resolving the effect is converted first: its author may not have had the code.
    """
    returns = call.spec.returns.value
    if effect.resolved_by is None:
        # If the value didn't match the type when it was recorded, the caller accepted it then. Accept it now.
        found = None if effect.result_error is not None else misfit(value, returns)
        if found is None:
            return value
        raise _given_back(
            attempt,
            f"the recorded result of effect {call.key!r} is {found}, and {call.spec.name} is now declared "
            f"to return {declared(returns)}; the effect is not sent again. Deploy a declaration that takes "
            "in both types, or the earlier declaration, and the run will resume",
        )
    if is_late_outcome(effect.resolved_by):
        return value
    try:
        return as_answered(value, returns)
    except DecodingError as error:
        raise _given_back(
            attempt,
            f"effect {call.key!r} was resolved by {effect.resolved_by} with a value that {call.spec.name} "
            f"is not declared to return: {error}. Deploy a declaration that accepts it to resume the run",
        ) from error


def as_answered(value: Any, returns: Any) -> Any:
    """Convert a person's answer to the effect's return type, or raise DecodingError.

    A string is accepted for a number, because every cell of an exported table is a string.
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
