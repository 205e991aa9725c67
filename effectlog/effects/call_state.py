"""Holds the state of one effect call and records its outcome.

The caller receives the same value that a replay would return. Every return of the function is recorded.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, NoReturn

from effectlog.codec import misfit
from effectlog.context import Request
from effectlog.effects.doubt.doubt import contract_of
from effectlog.effects.replay import unstorable
from effectlog.error_info import describe
from effectlog.errors import ConfigurationError, EffectHeld, EffectLogError
from effectlog.model import ErrorInfo, Policy
from effectlog.store import commands as c

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt
    from effectlog.decorators.spec import EffectCall
    from effectlog.store.rows import EffectRow, Question


class NeedsDecision(EffectHeld):
    """The call needs a decision by a person or a program. ``Call.run`` catches this and waits."""


class CallState:
    """The state of one effect call. An attempt has at most one active call per effect key."""

    def __init__(self, attempt: Attempt, call: EffectCall, *, in_time: bool) -> None:
        self.attempt = attempt
        self.in_time = in_time
        """Whether the call was made before the attempt began to stop."""
        self.call = call
        self.spec = call.spec
        self.tries = 0
        self.exists = False
        """Whether the destination has reported that it already has the operation."""
        self.in_flight = 0
        self.waiting_since: float | None = None
        self.asked = 0
        # ``remember`` and ``recall`` carry the next four monotonic times from one attempt to the next.
        self.sent_since: float | None = None
        """The time by which all of the effect's requests had been sent."""
        self.asked_since: float | None = None
        self.unknown_since: float | None = None
        """When the look-up first returned ``Unknown``."""
        self.dead_since: float | None = None
        """When all earlier owners that might have been sending a request were found dead."""
        self.look_up_error: ErrorInfo | None = None
        """The error raised by the last look-up, if any."""
        self.question: Question | None = None
        """The question that a person must approve before this call is sent."""
        self.unapproved = False
        """Whether the store requires an approval, even if the running code declares none."""
        self.lane: int | None = None
        """The lane of the rate limit's queue in which this call waited for its slot."""
        self.stale = 0
        """How many rate limit slots this call was granted but could not use in time."""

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
        )

    def finish(self, outcome: c.RequestOutcome, error: BaseException | ErrorInfo, **more: Any) -> None:
        info = error if isinstance(error, ErrorInfo) else describe(error)
        self.attempt.record(c.FinishEffect(self.attempt.fence, self.call.key, outcome, error=info, **more))

    def complete(self, value: Any) -> Any:
        """Record the function's result. Return a decoded copy, the same value that a replay would return."""
        if inspect.isawaitable(value):
            self._refuse_awaitable(value)
        try:
            data, copy, not_as_declared = self.stored_form(value)
        except BaseException as error:
            # The request has completed. It must not be repeated, even though its result can't be stored.
            told = describe(error)
            problem = told.message if isinstance(error, EffectLogError) else f"{told.type}: {told.message}"
            self._succeed(None, problem)
            if not isinstance(error, Exception):
                raise
            raise unstorable(self.attempt.run_id, self.call.key, problem, error) from error
        self._succeed(data, not_as_declared)
        return copy

    def stored_form(self, value: Any) -> tuple[bytes, Any, str | None]:
        """Return the encoded result, its decoded copy, and any mismatch with the declared return type.

        The mismatch is stored, so that a replay can detect whether the declared type has changed since.
        """
        runtime, returns = self.attempt.runtime, self.spec.returns.value
        data = runtime.stored(value, "the result takes", path="result")
        copy = runtime.codec.decode(data, returns)
        return data, copy, misfit(copy, returns)

    def _succeed(self, data: bytes | None, problem: str | None) -> None:
        self.attempt.record(
            c.FinishEffect(
                self.attempt.fence,
                self.call.key,
                c.RequestOutcome.COMPLETED,
                result=data,
                result_error=problem,
            )
        )

    def _refuse_awaitable(self, value: Any) -> None:
        error = awaitable_error(self.spec.name, value)
        # The coroutine never ran, but the function that made it did.
        self.finish(c.RequestOutcome.UNKNOWN, error)
        raise error


def awaitable_error(name: str, value: Any) -> ConfigurationError:
    """Return the error for a sync function that returned an awaitable. Close it if it is a coroutine."""
    if inspect.iscoroutine(value):
        value.close()
    return ConfigurationError(
        f"effect {name} is a sync function and returned an awaitable, which can't be a result; "
        f"declare it with 'async def' and await inside"
    )
