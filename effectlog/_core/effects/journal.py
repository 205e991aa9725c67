"""Compares an effect call with the journal, replays its result, and records its outcome.

The caller receives the same value that a replay would return, unless the store keeps less than that value.
Every return of the function is recorded.
"""

from __future__ import annotations

import inspect
from enum import Enum
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec
from msgspec import json

from effectlog._base.caused_by import caused_by
from effectlog._base.error_info import declared_failure, describe
from effectlog._base.model import UNREADABLE_HERE, EffectState, ErrorInfo, Policy
from effectlog._base.printable import effect_command
from effectlog._base.user_warnings import warn
from effectlog._core.attempt.receipt import Receipt
from effectlog._core.attempt.stand_in import StandIn
from effectlog._core.clients.failures import CARD_DECLINED_STRIPE
from effectlog._core.clients.stripe_sdk import is_stripe
from effectlog._core.context import Request
from effectlog._core.effects.codec_outage import UNAVAILABLE, patiently
from effectlog._core.effects.doubt_policy import contract_of
from effectlog._core.effects.error_fields import CAUSE, read_fields
from effectlog._core.effects.loaded_rows import loaded
from effectlog._core.keys import Seals, differing, is_same_function
from effectlog.codec import convert, declared, for_first_caller, misfit
from effectlog.errors import (
    ConfigurationError,
    DecodingError,
    EffectConflict,
    EffectHeld,
    EffectLogError,
    EncodingError,
)
from effectlog.store import commands as c
from effectlog.store.rules.late_outcomes import is_late_outcome

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog._core.attempt.attempt import Attempt
    from effectlog._core.attempt.concurrent_work import Parking
    from effectlog._core.decorators.spec import EffectCall, EffectSpec
    from effectlog.errors import EffectFailed, EffectLogControl
    from effectlog.store.rows import EffectRow, Question


_UNKEYED = Seals()
_DECLINES = (CARD_DECLINED_STRIPE, caused_by(CARD_DECLINED_STRIPE))
"""The errors that can be final under a Stripe contract without being declared."""


class NextStep(Enum):
    """The next step for an effect call, according to the journal."""

    SEND = "send"
    """The journal has no record, or only definite failures that may be retried."""
    REPLAY = "replay"
    """A result is recorded."""
    RERAISE = "reraise"
    """The effect failed permanently."""
    DOUBT = "doubt"
    """An earlier request has no outcome."""


def next_step(effect: EffectRow | None, call: EffectCall, seals: Seals = _UNKEYED) -> NextStep:
    """Return the next step for a call, given its journal record.

    Raises EffectConflict if the key was used by another effect function or with other arguments. Raises
    OtherSecretError if the secret needed to compare the arguments is missing.
    """
    if effect is None:
        return NextStep.SEND
    _check_same(effect, call, seals)
    if effect.state is EffectState.COMPLETED:
        return NextStep.REPLAY
    if effect.state is EffectState.STARTED:
        return NextStep.DOUBT
    return NextStep.RERAISE if effect.final else NextStep.SEND


def _check_same(effect: EffectRow, call: EffectCall, seals: Seals) -> None:
    """Raise EffectConflict if the record belongs to a different function or different arguments."""
    if effect.name != call.spec.name and not is_same_function(effect.name, call.spec.name):
        raise EffectConflict(
            f"effect key {call.key!r} of run {effect.run_id} belongs to {effect.name}, and was now used by "
            f"{call.spec.name}, which was not called. Give {call.spec.name} a key of its own and leave the other's "
            f"as it is: this run would send {effect.name} again under a new one, unless the call finds its "
            "record by its arguments. After a rename give the old name as name=",
            run_id=effect.run_id,
            effect_key=call.key,
            parameters=[],
        )
    stored = effect.fingerprints
    given = seals.like(stored, call.fingerprints, effect.run_id)
    if stored == given:
        return
    defaults = seals.like(stored, call.default_fingerprints(), effect.run_id)
    names = [name for name in differing(stored, given, defaults) if name not in call.spec.ignore]
    if names:
        was = {name: stored.get(name, "absent") for name in names}
        now = {name: given.get(name, "absent") for name in names}
        raise EffectConflict(
            f"effect {call.spec.name} of run {effect.run_id} was recorded under key {call.key!r} with "
            f"another {', '.join(names)} (fingerprints {was}, now {now}), so it was not called again. If "
            "both calls are one operation, list the arguments that may differ in ignore=, and retry the "
            "run. If not, add the differing values to the key and retry the run. The recorded call keeps its "
            "record if the effect is a module-level function whose key is a template over plain arguments, "
            "without ignore=; otherwise change the key for new runs alone",
            run_id=effect.run_id,
            effect_key=call.key,
            parameters=names,
        )


# --- Replay -------------------------------------------------------------------------------------------------

_FIRST_PAUSE, _LONGEST_PAUSE = 5.0, 300.0
"""Seconds before a run can be claimed again after this process failed to read one of its results."""


def recorded_result(attempt: Attempt, spec: EffectSpec, effect: EffectRow) -> Any:
    """Return the effect's recorded result as the declared return type, without sending a request."""
    if effect.result is None:
        return _unstored(attempt, effect)
    returns = spec.returns.value
    try:
        value = attempt.runtime.codec.decode(effect.result, returns)
    except DecodingError as error:
        if error.damaged:
            raise DecodingError(
                f"the recorded result of effect {effect.key!r} of run {effect.run_id} is damaged in the "
                f"store, and the effect is not sent again: {error}",
                path=error.path,
                type_name=error.type_name,
                damaged=True,
            ) from error
        raise released(
            attempt,
            f"{error}; the type occurs in the recorded result of effect {effect.key!r}, so only a process "
            "that knows it can resume the run",
        ) from error
    return _as_declared(attempt, spec, effect, value, returns)


def _unstored(attempt: Attempt, effect: EffectRow) -> Any:
    """Return a result that couldn't be stored, if this attempt still has it, or else its stand-in."""
    key, run_id = effect.key, effect.run_id
    if key in attempt.unstored:
        return attempt.unstored[key]

    def report() -> BaseException:
        command = effect_command("resolve", run_id, key, "--applied JSON --by YOU")
        message = (
            f"effect {key!r} of run {run_id} was completed, and the task uses its result, which could not be "
            f"stored: {effect.result_error}. It is not sent again. If the effect is declared to return a "
            f"class that can't be stored, register that first; then supply the value with '{command}'"
        )
        return attempt.misuse(EncodingError(message, path="result", type_name="", effect_key=key))

    return attempt.stand_ins.setdefault(key, StandIn(f"effect {key!r}", report))


def release_if_unknown(attempt: Attempt, error: DecodingError, what: str) -> None:
    """Release the run if only a newer effectlog or another program can decode ``what``."""
    if error.unknown_tag:
        reason = f"{error}; that is in {what}, so only a process that knows it can resume the run"
        raise released(attempt, reason) from error


def released(attempt: Attempt, reason: str) -> EffectLogControl:
    """Release the run without using up an attempt: another process may be able to read the result."""
    attempt.unreadable_here = True
    # The delay doubles with each consecutive failed read, since only a deploy can fix it.
    pause = _FIRST_PAUSE * 2 ** attempt.run.ended_in_a_row(UNREADABLE_HERE)
    attempt.refuse(reason, back_in=min(pause, _LONGEST_PAUSE))
    return attempt.signal()


def _as_declared(attempt: Attempt, spec: EffectSpec, effect: EffectRow, value: Any, returns: Any) -> Any:
    """Return the value if it matches the effect's current return type. Otherwise release the run.

    A value supplied by resolving the effect is converted first: its author may not have had the code.
    """
    if effect.resolved_by is None:
        # If the value didn't match the type when it was recorded, the caller accepted it then. Accept it now.
        found = None if effect.result_error is not None else misfit(value, returns)
        if found is None:
            return value
        raise released(
            attempt,
            f"the recorded result of effect {effect.key!r} is {found}, and {spec.name} is now declared "
            f"to return {declared(returns)}; the effect is not sent again. Deploy a declaration that takes "
            "in both types, or the earlier declaration, and the run will resume",
        )
    if is_late_outcome(effect.resolved_by):
        return value
    try:
        return as_answered(value, returns)
    except DecodingError as error:
        raise released(
            attempt,
            f"effect {effect.key!r} was resolved by {effect.resolved_by} with a value that {spec.name} "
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


# --- One call's state ---------------------------------------------------------------------------------------


class NeedsDecision(EffectHeld):
    """The call needs a decision by a person or a program. ``Call.run`` catches this and waits."""


class CallState:
    """The state of one effect call. An attempt has at most one active call per effect key."""

    # Few calls change these, so a call starts with the class's values.
    tries = 0
    exists = False
    """Whether the destination has reported that it already has the operation."""
    in_flight = 0
    in_flight_since: float | None = None
    look_ups = 0
    # ``remember`` and ``recall`` carry the next four monotonic times from one attempt to the next.
    sent_since: float | None = None
    """The time by which all of the effect's requests had been sent."""
    looking_since: float | None = None
    unknown_since: float | None = None
    """When the look-up first returned ``Unknown``."""
    dead_since: float | None = None
    """When all earlier owners that might have been sending a request were found dead."""
    look_up_error: ErrorInfo | None = None
    """The error raised by the last look-up, if any."""
    question: Question | None = None
    """The question that a person must approve before this call is sent."""
    unapproved = False
    """Whether the store requires an approval, even if the running code declares none."""
    lane: int | None = None
    """The lane of the rate limit's queue in which this call waited for its slot."""
    probes = False
    """Whether the store admitted the latest request or look-up as the probe of a destination that is down."""
    parking: Parking | None = None
    """Kept while the call waits in the worker for a paused destination, which it checks repeatedly."""
    stale = 0
    """How many rate limit slots this call was granted but could not use in time."""
    older_threads: Sequence[object] | None = None
    """Under a Stripe contract, the threads that the function can't have started."""
    caller: object = None
    """The asyncio task or the thread that made the call."""
    submitted: tuple[c.FinishEffect, Receipt] | None = None
    """The record of the call's result or permanent failure, which the caller must wait for."""
    not_applied = False
    """Whether the error of the latest request has proved that it was not applied."""
    follows_unkeyed = False
    """Whether a request in doubt lacks the note that Stripe's SDK was given keys."""
    one_count = False
    """Whether the effect keeps the keys of a build that counted Stripe's requests across accounts."""

    def __init__(self, attempt: Attempt, call: EffectCall, *, in_time: bool) -> None:
        self.attempt = attempt
        self.in_time = in_time
        """Whether the call was made before the attempt began to stop."""
        self.call = call
        self.spec = call.spec

    @property
    def extra(self) -> dict[str, Any]:
        """The ``extra`` fields for log records about this call."""
        return self.attempt.extra | {"effect_key": self.call.key}

    @property
    def effect(self) -> EffectRow | None:
        return self.attempt.journal.get(self.call.key)

    @property
    def binds(self) -> bool:
        """Whether the caller is barred from running a fallback while this effect is in doubt.

        The resend policy allows a fallback, because that policy already accepts a second request.
        """
        return self.spec.policy is not Policy.RESEND

    def hold(self, reason: str) -> NoReturn:
        """Hold the effect for a decision by raising NeedsDecision."""
        raise NeedsDecision(reason, effect_key=self.call.key)

    def settle(self, effect: EffectRow, otherwise: float = 0.0) -> float:
        """Return the seconds a request may take to appear at the destination (no contract: ``otherwise``)."""
        contract = contract_of(effect, self.spec)
        declared = contract.settle.total_seconds() if contract else otherwise
        return min(declared, self.attempt.runtime.longest_settle)

    def request_scope(self, effect: EffectRow) -> Request:
        """Return the request context that the effect's function and its look-up can read."""
        return Request(
            self.attempt,
            self.call.key,
            self.spec.destination,
            effect.first_request,
            effect.operation_id,
            spec=self.spec,
            follows_unkeyed=self.follows_unkeyed,
            one_count=self.one_count,
            follows_one_count=self.one_count and effect.open_requests > 1,
        )

    def finish(self, outcome: c.RequestOutcome, error: BaseException | ErrorInfo, **more: Any) -> None:
        info = error if isinstance(error, ErrorInfo) else describe(error)
        command = c.FinishEffect(self.attempt.fence, self.call.key, outcome, error=info, **more)
        self.not_applied = outcome is c.RequestOutcome.NOT_APPLIED
        if outcome is c.RequestOutcome.FINAL:
            self._record_for_good(command)
        else:
            self.attempt.record(command)

    async def failure(self, error: ErrorInfo, fields: bytes | None) -> EffectFailed:
        """Return what the caller gets for a ``final=`` error. It is built from the record, as in a replay."""
        original = read_fields(fields, self.attempt.runtime.codec)
        attempt, spec, kept = self.attempt, self.spec, vars(original.error) if original else {}
        cause = kept.pop(CAUSE, None)
        await loaded(attempt, kept)
        declined = is_stripe(spec.destination) and (cause is not None or error.type.endswith(".CardError"))
        final = (*spec.final, *_DECLINES) if declined else spec.final
        failed = declared_failure(error, final, attempt.run_id, self.call.key, original)
        failed.__cause__ = cause
        names = ("", *(kind.__name__ for kind in type(failed).__mro__[1:]))
        if error.type.rpartition(".")[2] not in names and attempt.runtime.is_first("other class", spec.name):
            warn(
                f"effect {spec.name} of run {attempt.run_id} has failed with {error.type}, but an except clause "
                "for that class won't catch it: this process hasn't loaded the class, or can't create it. "
                "Name the class itself in final=, or raise an error of your own from it and use caused_by",
                self.call.function,
                **self.extra,
            )
        return failed

    def _record_for_good(self, command: c.FinishEffect) -> None:
        receipt = Receipt(f"effect {self.spec.name}", self.call.function)
        self.attempt.record(command, receipt)
        self.submitted = command, receipt

    async def complete(self, value: Any) -> Any:
        """Submit the *completed* record. Return the result for the caller."""
        if inspect.isawaitable(value):
            refusal = awaitable_error(self.spec.name, value)
            # The coroutine never ran, but the function that made it did.
            self.finish(c.RequestOutcome.UNKNOWN, refusal)
            raise refusal
        try:
            command, result = await patiently(self.attempt, self.call.key, lambda: self.completed(value))
        except BaseException as error:
            # The request has completed. It must not be repeated, even though its encoding was interrupted.
            why = f"the codec was unavailable: {describe(error).message}" if self.attempt.lacks_codec else ""
            self._record_for_good(self.completion(None, why or describe(error).type))
            raise
        self._record_for_good(command)
        return result

    def completed(self, value: Any) -> tuple[c.FinishEffect, Any]:
        """Return the *completed* record, and the result for the caller. Warn if the value isn't stored."""
        try:
            data, copy, not_as_declared = self.stored_form(value)
        except Exception as error:
            return self.completion(None, self.keep_unstored(value, error)), value
        return self.completion(data, not_as_declared), for_first_caller(value, copy)

    def keep_unstored(self, value: Any, error: Exception) -> str:
        """Keep the value for the rest of this attempt, warn, and return why it can't be stored."""
        attempt, spec, info = self.attempt, self.spec, describe(error)
        problem = info.message if isinstance(error, EffectLogError) else f"{info.type}: {info.message}"
        attempt.unstored[self.call.key] = value
        if attempt.runtime.is_first("unstored", spec.name):
            undo = ", and only a person can undo the effect" if spec.undo and spec.undo.result else ""
            cure = "" if "register" in problem else "; effectlog.codec.register lets you choose what to store"
            warn(
                f"effect {spec.name} of run {attempt.run_id} is completed, but its result could not be stored: "
                f"{problem}{cure}. This attempt goes on with the real value. After a crash, a retry, a wait or "
                f"an approval the task gets a stand-in: any use of that fails the run{undo}",
                self.call.function,
                **self.extra,
            )
        return problem

    def stored_form(self, value: Any) -> tuple[bytes, Any, str | None]:
        """Return the encoded result, its decoded copy, and any mismatch with the declared return type.

        The mismatch is stored, so that a replay can detect whether the declared type has changed since.
        """
        runtime, returns = self.attempt.runtime, self.spec.returns.value
        data = runtime.stored(value, "the result takes", path="result")
        try:
            copy = runtime.codec.decode(data, returns)
        except UNAVAILABLE:
            copy = value
        return data, copy, misfit(copy, returns)

    def completion(self, data: bytes | None, problem: str | None) -> c.FinishEffect:
        return c.FinishEffect(
            self.attempt.fence, self.call.key, c.RequestOutcome.COMPLETED, result=data, result_error=problem
        )


def awaitable_error(name: str, value: Any) -> ConfigurationError:
    """Return the error for a sync function that returned an awaitable. Close it if it is a coroutine."""
    if inspect.iscoroutine(value):
        value.close()
    return ConfigurationError(
        f"effect {name} is a sync function and returned an awaitable, which can't be a result; "
        f"declare it with 'async def' and await inside"
    )
