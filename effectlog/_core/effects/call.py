"""Runs one effect call, from reading the journal to returning the result.

The *started* record is durable before the function is called. A result or a permanent failure is durable
before the caller receives it. An effect in doubt is resent only if its declared policy allows that.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Any

from effectlog._base.error_info import describe
from effectlog._base.model import ErrorInfo, Policy
from effectlog._base.user_warnings import warn
from effectlog._core.attempt.attempt import StopReason, stopped_by
from effectlog._core.attempt.calls import Unanswered, running_loop
from effectlog._core.attempt.concurrent_work import release_for_replay, take_cancellation
from effectlog._core.attempt.lease import trusted_until
from effectlog._core.decorators.spec import EffectCall, check_task
from effectlog._core.effects import doubt_policy, sent_keys, waits
from effectlog._core.effects.after_error import after_error
from effectlog._core.effects.doubt import (
    leave,
    look_up,
    look_ups_requested,
    recall,
    reread_effect,
    rest,
    stay_in_doubt,
    take_back_unfit,
)
from effectlog._core.effects.fail_over import note_error
from effectlog._core.effects.fallbacks import caller, check_fallback
from effectlog._core.effects.journal import CallState, NeedsDecision, NextStep, next_step, recorded_result
from effectlog._core.effects.loaded_rows import loaded
from effectlog._core.effects.recorded import Recorded, confirm
from effectlog._core.effects.sync_or_async import (
    Commit,
    Invoke,
    Join,
    Sleep,
    returned,
    run_async,
    run_blocking,
)
from effectlog._core.effects.transactional import InvokeWithin, after_rollback, check_fits
from effectlog._core.features.approvals.ask import ask_first, check_unchanged
from effectlog._core.features.limits.outages import held_back, note_request, note_response
from effectlog._core.features.limits.slots import is_stale, limit_of, wait_for_slot
from effectlog._core.keys import OtherSecretError, operation_id
from effectlog.errors import EncodingError, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.rows import RequestClock

if TYPE_CHECKING:
    from effectlog._core.attempt.attempt import Attempt
    from effectlog._core.attempt.receipt import Receipt
    from effectlog._core.decorators.spec import Undo, WaitCall
    from effectlog.store.rows import EffectRow

logger = logging.getLogger("effectlog")


_WARN_AFTER = 0.1
"""Seconds that a sync effect must block other attempts on the event loop to cause a warning."""
_warned: set[str] = set()


def make(attempt: Attempt, call: EffectCall | WaitCall) -> Any:
    """Run an effect call or a wait. Return the result if it is sync, or a coroutine if it is async."""
    if not isinstance(call, EffectCall):
        return waits.make(attempt, call)
    state = Call(attempt, call, in_time=attempt.stop_reason is None)
    state.caller, steps = caller(), state.run
    if attempt.unanswered:
        check_fallback(attempt, call, state.caller)
    if not call.spec.is_async:
        began, credit = time.monotonic(), attempt.pause_credit
        try:
            return run_blocking(attempt, steps())
        finally:
            _warn_if_blocking(attempt, call.spec.name, began, credit)
    coroutine = run_async(attempt, steps)
    attempt.unawaited[id(call)] = (call.spec.name, coroutine)  # Removed when the coroutine is awaited.
    return coroutine


class Call(CallState):
    """The steps of one effect call: read the journal, send a request, and handle the outcome."""

    async def run(self) -> Any:
        """Return the call's result, waiting for a decision each time the effect is held."""
        attempt, key = self.attempt, self.call.key
        attempt.unawaited.pop(id(self.call), None)
        task = attempt.waits.note_caller()
        if take_cancellation():
            raise asyncio.CancelledError
        if attempt.refusals is not None and attempt.stop_reason is None:
            self._next_step(self.effect)  # Another call must not get this record's error.
            await attempt.refusals.before_call(self)
        if attempt.waits.unconfirmed is None and (effect := attempt.replayable(key)) is not None:
            # Nothing is awaited or written, so the key needs no reservation.
            attempt.check_open(self.spec.name if self.in_time else None)
            attempt.resting.close(key)
            self._next_step(effect)  # Raises if the record belongs to a different call.
            return await self._replay(effect)
        while other := attempt.enter(key, task if self.spec.is_async else None):
            try:
                await Join(other, key)
            except asyncio.CancelledError:
                if attempt.interrupted or not attempt.resting.binds(key):
                    raise
                attempt.leave_resting(f"a caller of effect {key!r} was cancelled")  # No fallback, as below.
                raise attempt.signal() from None
        reason, unanswered = "", self._watch()
        try:
            while True:
                try:
                    if reason:
                        await self._rest_in_doubt(reason)
                    return await self._result()
                except NeedsDecision as needed:
                    reason = str(needed)
                except asyncio.CancelledError:
                    attempt.given_up.add(key)
                    # A caller that catches a timeout could run a fallback and, for example, pay twice.
                    if attempt.interrupted or not attempt.resting.binds(key):
                        raise
                    leave(self)
        except Exception as error:
            if unanswered is not None and self.binds and key not in attempt.given_up:
                unanswered.error = error
            _noted = note_error(self, error)
            raise
        finally:
            if unanswered is not None and unanswered.error is None and key not in attempt.given_up:
                attempt.unanswered.pop(key, None)
            if attempt.stop_reason is None:
                attempt.resting.close(key)
            else:
                attempt.resting.leave(key)
            attempt.leave(key)

    def _watch(self) -> Unanswered | None:
        """Note the call, if its caller could run a fallback that ``check_fallback`` must notice."""
        attempt, key = self.attempt, self.call.key
        attempt.given_up.discard(key)
        if not (self.binds or attempt.waits.side_by_side):
            return None
        attempt.unanswered[key] = unanswered = Unanswered(self.spec.name, self.caller, self.binds)
        return unanswered

    async def _rest_in_doubt(self, reason: str) -> None:
        attempt, key, seen = self.attempt, self.call.key, self.effect
        attempt.resting.doubts[key] = reason
        attempt.observer.held(key, reason)
        await rest(self, f"is in doubt and waits for a decision: {reason}", lambda: self.effect != seen)
        attempt.resting.close(key)

    async def _result(self) -> Any:
        attempt, spec, key = self.attempt, self.spec, self.call.key
        while True:
            if attempt.stop_reason is StopReason.HELD and self._next_step(self.effect) is NextStep.SEND:
                await ask_first(self)  # Concurrent calls all ask for approval in one attempt.
            attempt.check_open(spec.name if self.in_time else None)
            effect, again = attempt.journal.get(key), False
            if effect is not None:
                if not effect.unsettled:
                    attempt.resting.close(key)
                    await confirm(attempt)
                    effect = attempt.journal[key]  # The store's row may differ from the foreseen one.
                match self._next_step(effect):
                    case NextStep.REPLAY:
                        if effect.resolved_by is not None and await take_back_unfit(self, effect):
                            continue
                        return await self._replay(effect)
                    case NextStep.RERAISE:
                        error = effect.error or ErrorInfo("", "it failed permanently")
                        attempt.observer.replayed(effect)
                        raise await self.failure(error, effect.error_fields)
                    case NextStep.DOUBT:
                        attempt.resting.open(effect.key, time.monotonic(), binds=self.binds)
                        if not await self._handle_doubt(effect):
                            if self.effect is not None and self.effect.unsettled:
                                await reread_effect(self, effect)
                            continue
                        again = True
            if spec.destination is not None:
                check_task(attempt.task, spec)
                if await held_back(self, spec.destination):
                    continue
            if spec.transactional:
                check_fits(spec, attempt.engine.store)
            attempt.check_way(key)
            if spec.approval is not None or self.unapproved or attempt.waits.asked:
                await ask_first(self)
            if spec.timeout is not None:
                await self._fit_lease(spec.timeout)
            reserved_at = time.monotonic()
            if not await self._start():
                continue
            if spec.destination is not None and is_stale(self, reserved_at):
                self._take_back("this process was suspended, and others have used its rate limit slot")
                continue
            if again and effect is not None and not spec.transactional:
                self._log_resend(effect)  # Log the resend only once the rate limit has allowed it.
            done, value = await self._request()
            if done:
                return value

    async def _replay(self, effect: EffectRow) -> Any:
        self.attempt.warn_repeated(self.call)
        self.attempt.observer.replayed(effect)
        value = recorded_result(self.attempt, self.spec, effect)
        return await loaded(self.attempt, value) if effect.result is not None else value

    def _next_step(self, effect: EffectRow | None) -> NextStep:
        try:
            return next_step(effect, self.call, self.attempt.runtime.seals)
        except OtherSecretError as error:
            # Another process may have the secret, so release the run without using up an attempt.
            self.attempt.refuse(f"effect {self.call.key!r} can't be compared with its record: {error}")
            raise self.attempt.signal() from error

    async def _handle_doubt(self, effect: EffectRow) -> bool:
        """Handle an earlier request that has no outcome. Return True if it may be resent now."""
        if self.spec.policy is not Policy.LOOK_UP and look_ups_requested(self.attempt, effect):
            self.hold("an operator wants it looked up, but this release of the code declares no look-up")
        recall(self, effect)
        settle = self.settle(effect)
        left = self.attempt.settle_left(effect, settle, also_own=False, known=self.sent_since)
        match doubt_policy.decide(effect, self.spec, self.attempt.engine.store.clock, settle_left=left):
            case doubt_policy.Resend():
                return True
            case doubt_policy.DecideLater(seconds):
                await stay_in_doubt(self, effect, seconds)
            case doubt_policy.Hold(reason):
                self.hold(reason)
            case doubt_policy.LookUp():
                await look_up(self, effect)
        return False

    def _log_resend(self, effect: EffectRow) -> None:
        logger.warning(
            "effectlog: effect %r of run %s is in doubt and is sent again",
            self.call.key,
            self.attempt.run_id,
            extra=self.extra,
        )
        sent_keys.check_resend(self)
        self.attempt.observer.resent(effect)

    # --- a request -----------------------------------------------------------------------------

    async def _fit_lease(self, timeout: float) -> None:
        """Wait for a lease renewal if the effect's timeout is longer than the rest of the lease."""
        attempt = self.attempt
        fresh = trusted_until(0.0, attempt.runtime.lease)
        # If the timeout exceeds a full lease, accept 80% of a lease so that not every call forces a renewal.
        needed = timeout if timeout <= fresh else 0.8 * fresh
        seen = attempt.lease_until
        while attempt.lease_until - time.monotonic() < needed and attempt.lease_until == seen:
            attempt.check_open()
            attempt.owner.beat()
            await Sleep(attempt, 0.02)

    async def _start(self) -> bool:
        """Commit the *started* record. Return False if the caller must check the journal again first."""
        command = self._start_command(self.effect)
        try:
            outcome = await Commit(self.attempt, command)
        except BaseException as error:
            self._not_called(error)
            if isinstance(error, StoreError) and error.reason is StoreTrouble.LOCKED_HERE:
                raise self._shut_out(error) from None
            if isinstance(error, StoreError):
                # End the attempt, or the body could catch the error and assume that the effect failed.
                self.attempt.refuse(f"effect {self.call.key!r} could not be recorded as started: {error}")
            raise
        if isinstance(outcome, c.EffectStored):
            self.attempt.learn(outcome.effect)
            self.lane, self.parking, self.probes = None, None, outcome.probe
            return True
        if isinstance(outcome, c.Refused):
            self.attempt.relearn(self.call.key, outcome.effect)
            if outcome.turn is not None:
                await wait_for_slot(self, outcome.turn)
                return False
            if outcome.reason is c.Refusal.CHANGED:
                self._take_back("the store's response to its *started* record was lost")
                return False
            if outcome.reason is c.Refusal.UNAPPROVED:
                self.unapproved = True
                return False
        raise stopped_by(self.attempt, outcome)

    def _shut_out(self, error: StoreError) -> StoreError:
        """End the attempt, because an open transaction in this process blocks the *started* record."""
        attempt = self.attempt
        attempt.shut_out = StoreError(
            f"effect {self.spec.name} of run {attempt.run_id} was not called, because an open transaction "
            f"on {attempt.store_name} in this process blocks all other writes. If the task opened it, each "
            "waits for the other: commit first, then call the effect",
            transient=True,
            reason=error.reason,
        )
        attempt.engine.note(attempt.shut_out)
        attempt.refuse(str(attempt.shut_out))
        return attempt.shut_out

    def _take_back(self, why: str) -> None:
        """Record that no request followed the *started* record, so that the effect is not left in doubt."""
        effect = self.effect
        if effect is not None and effect.unsettled and self.attempt.fence.attempt in effect.executing:
            self.finish(c.RequestOutcome.NOT_MADE, ErrorInfo("", why))

    def _start_command(self, effect: EffectRow | None) -> c.StartEffect:
        attempt, spec, key = self.attempt, self.spec, self.call.key
        generation = effect.generation if effect else 0
        clock = attempt.engine.store.clock
        noted = sent_keys.noted_contract(self, effect)
        return c.StartEffect(
            attempt.fence,
            key,
            seen=effect.version if effect else 0,
            name=spec.name,
            operation_id=operation_id(attempt.run_id, key, generation),
            generation=generation,
            fingerprints=attempt.runtime.seals.seal(self.call.fingerprints, attempt.run_id),
            policy=spec.policy,
            clock=RequestClock(clock.wall(), clock.boot(), clock.identity),
            destination=noted or spec.destination_json,
            renews_note=noted is not None,
            question=self.question,
            limit=None if spec.destination is None else limit_of(self, spec.destination),
            undo=None if spec.undo is None else self._undoable(spec.undo),
        )

    def _undoable(self, undo: Undo) -> c.Undoable:
        """Encode the arguments that the undo names. Raises EncodingError, before anything is sent."""
        arguments = {name: self.call.arguments[name] for name in undo.names}
        try:
            data = self.attempt.runtime.stored(arguments, "they take", path="arguments")
        except EncodingError as error:
            raise EncodingError(
                f"effect {self.call.key!r} of run {self.attempt.run_id} was not sent, because the arguments "
                f"for its undo {undo.name} can't be stored: {error}",
                **vars(error),
            ) from error
        return c.Undoable(undo.name, len(self.attempt.journal), data)

    async def _request(self) -> tuple[bool, Any]:
        """Call the function once. Return (True, result), or (False, None) to check the journal again."""
        attempt, spec, key = self.attempt, self.spec, self.call.key
        effect = attempt.journal[key]
        try:
            self._check_still_allowed(effect)
        except BaseException as error:
            self._not_called(error)
            raise
        self.tries += 1
        attempt.resting.close(key)
        scope = self.request_scope(effect)
        attempt.begin_request(key, spec.timeout)
        note_request(self)
        try:
            invoke = Invoke(
                attempt,
                scope,
                self.call.function,
                self.call.args,
                self.call.kwargs,
                spec.timeout,
                spec.name,
                attempt.observer.request(self.call, effect),
            )
            value = returned(await (InvokeWithin(self, invoke) if spec.transactional else invoke))
            if scope.refused is not None and not spec.transactional:
                raise scope.refused  # The function swallowed the error that refused its second request.
        except BaseException as error:
            if spec.transactional:
                self._check_not_committed(error)
                return await after_rollback(self, error)
            sent_keys.check_error(self, keyed=scope.keyed, resent=effect.open_requests > 1)
            return await after_error(self, error, scope)
        else:
            note_response(self, scope)
            sent_keys.check_return(self, keyed=scope.keyed, resent=effect.open_requests > 1)
            return True, value if spec.transactional else await self.complete(value)
        finally:
            if self.submitted is not None:
                await self._until_recorded(*self.submitted)

    def _check_not_committed(self, error: BaseException) -> None:
        """Release the run if the caller of a transactional effect was cancelled during the commit."""
        attempt = self.attempt
        if isinstance(error, asyncio.CancelledError) and attempt.has_returned(self.call.key):
            raise error if attempt.interrupted or attempt.body_is_over else release_for_replay(attempt)

    async def _until_recorded(self, command: c.FinishEffect, receipt: Receipt) -> None:
        attempt = self.attempt
        try:
            if attempt.is_left_behind(command.key):
                attempt.waits.unconfirmed = receipt  # The caller's loop may be about to close.
            elif await Recorded(attempt, receipt):
                attempt.given_up.add(command.key)
        finally:
            if not receipt.stored:
                attempt.foresee(command)

    def _check_still_allowed(self, effect: EffectRow) -> None:
        """Recheck just before sending: the process may have been suspended since the *started* record."""
        self.attempt.check_open(self.spec.name if self.in_time else None)
        if self.question is not None:
            check_unchanged(self, self.question)
        resending = effect.open_requests > 1
        if resending and doubt_policy.past_horizon(
            effect, doubt_policy.contract_of(effect, self.spec), self.attempt.engine.store.clock
        ):
            self.hold("the send horizon passed right before the call")

    def _not_called(self, error: BaseException) -> None:
        """Record that the request was never made, in case its *started* record was committed."""
        attempt, nothing = self.attempt, c.RequestOutcome.NOT_MADE
        command = c.FinishEffect(attempt.fence, self.call.key, nothing, error=describe(error))
        if self.effect is not None and attempt.fence.attempt in self.effect.executing:
            attempt.record(command)
            return
        # The store ignores this command if the *started* record was not committed.
        try:
            attempt.post(command, lambda *_: None)
        except Exception:
            logger.debug("effectlog: the engine is closed; nothing was called", exc_info=True)


def _warn_if_blocking(attempt: Attempt, effect: str, began: float, credit: float) -> None:
    """Warn once if a sync effect blocked other runs' event loop. Retry delays and look-ups count too."""
    took = time.monotonic() - began
    # The worker's loop monitor already reports blocks of a third of the lease or more, and names the run.
    if not _WARN_AFTER <= took < attempt.runtime.lease / 3 or effect in _warned or running_loop() is None:
        return
    others = attempt.others()
    took -= attempt.pause_credit_blocking() - credit  # Don't blame user code for a suspended process.
    if not others or took < _WARN_AFTER:
        return
    _warned.add(effect)
    warn(
        f"sync effect {effect} was called in async task {attempt.task.name} and blocked the worker's event "
        f"loop for {took:.2f} s, so {others} other {'run' if others == 1 else 'runs'} of this worker had to "
        "wait: make the effect 'async def' with an async client, or call it by 'await "
        "asyncio.to_thread(...)', or make the task a plain 'def', which gets a thread of its own",
        **attempt.extra,
    )
