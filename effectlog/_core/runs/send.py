"""Build the command that sends a signal to a run, and interpret its outcome."""

from __future__ import annotations

from typing import Any

from effectlog._base.model import MarkKind, RunState
from effectlog._base.validation import is_name, is_storable
from effectlog._core.engine.runtime import Runtime
from effectlog._core.keys import MAX_KEY_LENGTH
from effectlog.codec.convert import plain
from effectlog.errors import ActionRefused, ConfigurationError, RunNotFound, SignalConflict
from effectlog.store import commands as c


def signal_command(
    runtime: Runtime, run_id: str, key: str, value: Any, by: str, evidence: str | None
) -> c.Mark:
    """Build the command that sends a signal. Raises ConfigurationError or EncodingError."""
    if not isinstance(run_id, str):
        raise ConfigurationError(f"a run's id is a text, not {run_id!r}")
    if not isinstance(key, str) or not key or len(key) > MAX_KEY_LENGTH or not is_storable(key):
        raise ConfigurationError(
            f"send needs the signal's key, a text of 1 to {MAX_KEY_LENGTH} characters", limit="wait key"
        )
    if not is_name(by):
        raise ConfigurationError("send needs by=: the sender's name is stored with the value")
    if evidence is not None and (not isinstance(evidence, str) or not is_storable(evidence)):
        raise ConfigurationError("send(evidence=): the evidence must be a string")
    data = runtime.stored(plain(value, f"the value of signal {key!r}"), "the sent value takes", path="value")
    return c.Mark(run_id, MarkKind.SIGNAL, key, value=data, by=by, evidence=evidence)


def state_after(runtime: Runtime, command: c.Mark, outcome: c.Outcome) -> RunState:
    """Return the run's state if the signal was stored, or raise an error of ``EffectLog.send``."""
    if isinstance(outcome, c.MarkStored):
        return outcome.state
    run_id, key = command.run_id, command.key
    if not isinstance(outcome, c.Refused) or outcome.reason is c.Refusal.NOT_FOUND:
        raise not_found(run_id)
    if outcome.mark is not None:
        stored = runtime.codec.decode(outcome.mark.value or b"null")
        # A cipher gives other bytes each time. ``repr`` tells 1 from True, as the built-in codec's bytes do.
        if outcome.state is not None and repr(stored) == repr(runtime.codec.decode(command.value or b"null")):
            return outcome.state
        raise SignalConflict(
            f"signal {key!r} of run {run_id} was already sent by {outcome.mark.by} with another value; the "
            "first value is kept",
            run_id=run_id,
            key=key,
            stored=stored,
            by=outcome.mark.by,
        )
    reason = f"its state is {outcome.state}, so it no longer waits for signals"
    raise ActionRefused(f"run {run_id} can't accept signal {key!r}: {reason}", run_id=run_id, reason=reason)


def not_found(run_id: str) -> RunNotFound:
    return RunNotFound(
        f"no run {run_id} is stored here; it may have been purged. A run created by log.within(...) is "
        "visible only once its transaction has committed",
        run_id=run_id,
    )
