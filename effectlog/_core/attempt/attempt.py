"""One attempt of one run: its journal, its writes, and whether it may still act.

The attempt's threads and asyncio tasks share this state with the engine's thread. No effect starts once the
attempt is stopping. The attempt ends only when it loses the run, or when every request has returned and its
outcome has been submitted to the engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import threading
import time
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from effectlog._base import user_warnings
from effectlog._base.model import EffectState, MarkKind
from effectlog._core.attempt.calls import InFlight, Resting, Unanswered, Waits, retrieve_exception
from effectlog._core.attempt.changed_keys import EarlierRecords
from effectlog._core.attempt.lease import PauseAwareTimer, why_lost
from effectlog._core.attempt.receipt import Receipt
from effectlog._core.attempt.stand_in import StandIn, refuse_stand_ins
from effectlog._core.context import CurrentAttempt
from effectlog._core.telemetry import SILENT
from effectlog.clock import SystemClock, utc
from effectlog.errors import AttemptOver, EffectLogControl, EffectLogError, LeaseLost, RunCancelling
from effectlog.store import commands as c
from effectlog.store.rules.effects import note_outcome
from effectlog.store.rules.late_outcomes import late_outcome_of
from effectlog.store.rules.rate_limits import FIRST_PROBE, RAREST_PROBE
from effectlog.store.working_set import WorkingSet

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from effectlog._core.context import CallersTransaction
    from effectlog._core.decorators.spec import EffectCall, TaskSpec, WaitCall
    from effectlog._core.engine.batches import Resolve
    from effectlog._core.engine.engine import Engine, Runtime
    from effectlog._core.telemetry import Observer
    from effectlog.errors import EncodingError, StoreError
    from effectlog.store.rows import EffectRow, RunRow, StoredRun

logger = logging.getLogger("effectlog")

AGAIN_AFTER = 1.0
"""Minimum seconds before a run resumes after its body abandoned an effect in doubt."""


class StopReason(StrEnum):
    """The reason why an attempt no longer accepts new work."""

    OVER = "its body is over"
    LOST = "its lease is lost"
    CANCELLED = "the run is being cancelled"
    RELEASING = "the worker gives it back once its requests have returned"
    RELEASED = "the worker gives it back"
    TIMED_OUT = "its timeout has passed"
    WAITING = "it waits"
    HELD = "an effect waits for a decision"
    UNABLE = "this process can't go on with it"

    def overrides(self, earlier: StopReason) -> bool:
        """Whether this reason replaces an earlier reason.

        The first reason normally wins, but a lost lease overrides all others. ``RELEASING`` can also be
        replaced, because the attempt may stop for another reason while it waits for its requests.
        """
        if earlier is StopReason.RELEASING:
            return self not in (StopReason.RELEASING, StopReason.OVER)
        return self is StopReason.LOST and earlier is not StopReason.LOST

    @property
    def interrupts(self) -> bool:
        """Whether this reason interrupts the body and its requests."""
        return self in (StopReason.CANCELLED, StopReason.RELEASED, StopReason.TIMED_OUT)


class LeaseOwner(Protocol):
    """The part of the worker's ``Owner`` that an attempt uses."""

    name: str

    def beat(self) -> None: ...
    def store_trouble(self) -> str: ...
    async def notice_pause(self) -> None: ...


class _Foresight(threading.local):
    """Predicts a stored row by applying the store's rule to the local row.

    A working set has dozens of containers, so the attempts of a thread share one.
    """

    def __init__(self) -> None:
        self._rows = WorkingSet(now=0.0, lease_now=0.0, lease_clock="")

    def apply(self, run: RunRow, effect: EffectRow, command: c.FinishEffect) -> None:
        rows = self._rows
        rows.now = SystemClock().wall()
        note_outcome(rows, run, effect, command)
        rows.effects.clear()
        rows.changed_effects.clear()


_foresight = _Foresight()
_wait_numbers = itertools.count(1)


def _no_body(_: StopReason) -> None:
    """Interrupt nothing, because no body is executing."""


# Without slots, CPython can't cache attribute look-ups across objects that have this many attributes.
@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class Attempt:
    """The state of one claimed execution."""

    runtime: Runtime
    run: StoredRun
    task: TaskSpec
    _: KW_ONLY
    owner: LeaseOwner
    others: Callable[[], int]
    """Returns how many other attempts are running on the same event loop."""
    lease_until: float
    """Monotonic time at which this owner stops trusting its lease. Each renewal extends it."""
    make_call: Callable[[Attempt, EffectCall | WaitCall], Any]
    host: Any = None
    """The ``RunningAttempts`` that execute this attempt. A higher layer defines the class."""

    engine: Engine = field(init=False)
    run_id: str = field(init=False)
    fence: c.Fence = field(init=False)
    journal: dict[str, EffectRow] = field(init=False)
    earlier: EarlierRecords | None = None
    """Finds the records of changed keys. None if no earlier attempt has recorded an effect."""
    waits: Waits = field(init=False)
    view: CurrentAttempt = field(init=False)
    chain: c.Chain = field(default_factory=c.Chain)
    observer: Observer = SILENT
    _lock: threading.RLock = field(default_factory=threading.RLock)

    began: float = field(init=False)
    moved_at: float = 0.0
    """When an effect call last began or ended (monotonic)."""
    paused_for: float = 0.0
    """Seconds the process was suspended during the attempt."""
    pause_credit: float = 0.0
    """The part of ``paused_for`` that timers have seen."""
    not_before: float = 0.0
    """The earliest retry time (monotonic) that a destination requested. It still applies after a release."""

    stop_reason: StopReason | None = None
    reason: str = ""
    back_in: float = 0.0
    interrupt: Callable[[StopReason], None] = _no_body
    """Interrupts the body. The executor sets it."""
    interrupted: bool = False
    """Whether the body and its requests have been interrupted, regardless of ``stop_reason``."""
    refused: bool = False
    """Whether an effect tried to start while the attempt was stopping."""
    drained: bool = False
    """Whether the attempt's worker is shutting down."""
    unreadable_here: bool = False
    """Whether a recorded value has a class that this process does not know."""
    lacks_codec: bool = False
    """Whether the codec has raised CodecUnavailable."""
    lost_to_store: bool = False
    """Whether a store outage cost the lease. Such losses are logged together when the store recovers."""
    shut_out: StoreError | None = None
    """The error set when an open transaction in this process, perhaps the body's, blocked an effect."""
    unstored: dict[str, Any] = field(default_factory=dict)
    """The results that this attempt got but could not store, by effect key."""
    stand_ins: dict[str, StandIn] = field(default_factory=dict)
    """What the body was given for such results of earlier attempts."""
    misused: EncodingError | None = None
    """The error that fails the run, because the body has used a stand-in."""
    _lost_in_time: bool = False
    """Whether the lease was lost before it had expired by this owner's clock."""
    _unrenewed: str = ""
    _stop_signal: threading.Event | None = None

    called: set[str] = field(default_factory=set)
    """The keys of all effects that this attempt has called."""
    cut_off: set[str] = field(default_factory=set)
    """The names of effects that the body called but that could not start before the body ended."""
    resting: Resting = field(default_factory=Resting)
    unawaited: dict[int, tuple[str, Any]] = field(default_factory=dict)
    unanswered: dict[str, Unanswered] = field(default_factory=dict)
    refusals: Any = None
    """The ``Refusals`` of ``effects/fail_over.py``, once an effect has raised an error."""
    unkeyed: dict[str, Any] = field(default_factory=dict)
    """The ``CallState`` of each effect whose function raised without using a key, by effect key."""
    given_up: set[str] = field(default_factory=set)
    """The keys of the calls whose callers were cancelled since the task last moved on."""
    _in_flight: dict[str, InFlight] = field(default_factory=dict)
    _left_behind: set[asyncio.Task[Any]] = field(default_factory=set)
    """The asyncio tasks that finish effect calls whose callers were cancelled."""
    guests: tuple[Attempt, ...] = ()
    """The attempts of other runs that this attempt executes for ``once``. Only the host's loop sets this."""
    callers: tuple[CallersTransaction, ...] = ()
    """The open transactions of the callers that wait for this attempt, directly or through its hosts."""
    _quiet: tuple[Callable[[], None], ...] = ()
    _returned_at: dict[str, float] = field(default_factory=dict)
    _answered: set[str] = field(default_factory=set)
    _warned: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        run, task = self.run, self.task
        self.engine = self.runtime.engine
        self.run_id = run.row.id
        self.began = time.monotonic()
        self.fence = c.Fence(run.row.id, run.row.attempt)
        self.journal = {effect.key: effect for effect in run.effects}
        if run.effects:
            self.earlier = EarlierRecords(run.effects, self.runtime.seals, self.extra)
        self.waits = Waits(run.marks)
        deadline = (
            None
            if task.timeout is None
            else utc(self.engine.store.clock.wall()) + timedelta(seconds=task.timeout)
        )
        self.view = CurrentAttempt(run.row.id, run.row.attempt, task.name, self.owner.name, deadline)

    @property
    def extra(self) -> dict[str, Any]:
        """The ``extra`` fields for log records about this attempt."""
        run = self.run
        return user_warnings.line_about(
            self.run_id,
            self.task.name,
            self.fence.attempt,
            idempotency_key=run.idempotency_key,
            correlation_id=run.correlation_id,
            effect_keys=lambda: self.called | self.journal.keys(),
        )

    @property
    def store_name(self) -> str:
        return self.engine.store.name

    @property
    def trace(self) -> str | None:
        """The attempt's serialised span context, which is passed to the runs that the attempt creates."""
        return self.observer.trace

    def keep_trace(self, trace: str) -> None:
        """Store the span's context, the only part of the span that survives if this process is killed."""
        self.run.attempts[-1].trace = trace
        note = c.NoteTrace(self.fence, trace)
        self.engine.post(note, until=self.lease_until, resolve=lambda *_: None)

    def call_effect(self, call: EffectCall | WaitCall) -> Any:
        """Run an effect call or a wait with ``make`` of ``effects/call.py``, which the worker passes in."""
        return self.make_call(self, call)

    def note_connection(self, current: Callable[[], Any]) -> None:
        """Let waiting callers check whether their locks block the connection that ``current`` returns."""
        for caller in self.callers:
            caller.connections.append((self, current))

    # --- stopping ------------------------------------------------------------------------------

    def check_open(self, effect: str | None = None) -> None:
        """Raise the matching control signal if the attempt is stopping or its lease has expired.

        ``effect`` is the calling effect's name, if it was called before the attempt began to stop.
        """
        if self.stop_reason is None and time.monotonic() >= self.lease_until:
            self.end(StopReason.LOST)
        if self.stop_reason is not None:
            self.refused = True
            if effect is not None and self.stop_reason is StopReason.OVER:
                self.cut_off.add(effect)
            raise self.signal()

    def check_way(self, effect: str | None = None) -> None:
        """Like ``check_open``, but called just before sending an effect or creating a run.

        Also ends the attempt if the body has moved past a call that awaits approval or is in doubt.
        """
        if self.resting.others_bind(effect) and self.waits.in_way_of_body:
            self.leave_resting("its body continued without a call that waits for an answer")
        self.check_open()

    @property
    def recheck_in(self) -> float:
        """Seconds until the run checks a paused destination itself, if the pause's end may not wake it."""
        return min(FIRST_PROBE * self.fence.attempt, RAREST_PROBE)

    def leave_resting(self, why: str) -> None:
        """End the attempt. Hold the run if a call needs a person, or else park it until a call can go on."""
        key, until = self.resting.first()
        delay = max(AGAIN_AFTER, until - time.monotonic())
        if self.resting.paused:
            delay = min(delay, self.recheck_in)
        if self.resting.needs_person:
            self.waits.look_up_in = delay if delay < math.inf else 0.0
            self.end(StopReason.HELD, why)
            return
        if until < math.inf:
            self.waits.parked = c.Wait(MarkKind.DOUBT, key, delay=delay)
        else:
            self.waits.parked = self.waits.for_runs(self.resting.awaited(), delay)
        self.end(StopReason.WAITING, why)

    def signal(self) -> EffectLogControl:
        """Return the control signal that matches the attempt's stop reason."""
        where = f"run {self.run_id}, attempt {self.fence.attempt}"
        if self.stop_reason is StopReason.LOST:
            why = why_lost(
                self.runtime.lease,
                paused_for=self.paused_for,
                in_time=self._lost_in_time,
                store=self._unrenewed,
            )
            return LeaseLost(
                f"{where} no longer owns its run, so no effect starts and its result is not stored: {why}",
                run_id=self.run_id,
            )
        if self.stop_reason is StopReason.CANCELLED:
            return RunCancelling(f"{where}: the run is being cancelled", run_id=self.run_id)
        return AttemptOver(f"{where} takes no more effects: {self.stop_reason}", run_id=self.run_id)

    def lose(self) -> EffectLogControl:
        """Note that the store has refused this owner, and return the control signal to raise."""
        self.end(StopReason.LOST)
        return self.signal()

    def end(self, stop_reason: StopReason, reason: str = "", *, back_in: float = 0.0) -> None:
        """Start stopping the attempt. Even if an earlier reason is kept, the new one may interrupt the body.

        ``back_in`` is the number of seconds before a released run may be claimed again.
        """
        with self._lock:
            if self.stop_reason is None or stop_reason.overrides(self.stop_reason):
                self._stop(stop_reason, reason, back_in)
            elif self.interrupted or not stop_reason.interrupts:
                return
            self.interrupted |= stop_reason.interrupts
        if self.guests:
            self.release_guests()
        if stop_reason not in (StopReason.OVER, StopReason.RELEASING):
            self.interrupt(stop_reason)

    def _stop(self, stop_reason: StopReason, reason: str, back_in: float) -> None:
        if stop_reason is StopReason.LOST:
            self._lost_in_time = time.monotonic() < self.lease_until
            self._unrenewed = self.owner.store_trouble()
            self.lost_to_store = bool(self._unrenewed) and self.engine.outage.count_lost_run(self._unrenewed)
        self.stop_reason = stop_reason
        self.unanswered.clear()  # Its errors keep the body's frames alive, and so perhaps a connection.
        self.reason = reason or str(stop_reason)
        self.back_in = back_in
        if self._stop_signal is not None:
            self._stop_signal.set()

    def release_guests(self) -> None:
        """If this attempt is stopped from outside, give its guests' runs back once their requests return."""
        if self.interrupted or self.stop_reason in (StopReason.LOST, StopReason.RELEASING):
            for guest in self.guests:
                guest.release_when_quiet()

    def release_when_quiet(self, reason: str = "", *, back_in: float = 0.0) -> None:
        """Block new effects, and release the run once the active ones finish. See ``end``."""
        self.end(StopReason.RELEASING)
        release = partial(self.end, StopReason.RELEASED, reason, back_in=back_in)
        if self.when_quiet(release):
            release()

    def drain(self) -> None:
        """Release the run because the worker is shutting down. The worker limits the wait for requests."""
        self.drained = True
        self.release_when_quiet()

    def wait_for_stop(self, seconds: float) -> None:
        """Block the calling thread for this long, or until the attempt begins to end."""
        with self._lock:
            if self.stop_reason is not None:
                return
            if self._stop_signal is None:
                self._stop_signal = threading.Event()
        self._stop_signal.wait(seconds)

    def refuse(self, reason: str, *, back_in: float = 0.0) -> None:
        """Release the run because this process can't continue it, although the run itself is healthy."""
        self.refused = True
        self.end(StopReason.UNABLE, reason, back_in=back_in)

    def misuse(self, error: EncodingError) -> BaseException:
        """Stop the attempt because a stand-in was used, and return what to raise. An earlier stop is kept."""
        if self.body_is_over:
            return error
        if self.stop_reason in (None, StopReason.RELEASING):
            self.misused = error
        self.refuse(str(error))
        return AttemptOver(str(error), run_id=self.run_id)

    def refuse_stand_ins(self, value: object) -> object:
        """Return a value that is about to leave the body. If it contains a stand-in, that counts as a use."""
        if self.stand_ins:
            refuse_stand_ins(value)
        return value

    @property
    def lost(self) -> bool:
        return self.stop_reason is StopReason.LOST

    @property
    def body_is_over(self) -> bool:
        return self.stop_reason is StopReason.OVER

    @property
    def released(self) -> bool:
        """Whether the worker is releasing the run or has released it."""
        return self.stop_reason in (StopReason.RELEASED, StopReason.RELEASING)

    # --- time ----------------------------------------------------------------------------------

    def timer(self, seconds: float, callback: Callable[[], object]) -> PauseAwareTimer:
        """Call ``callback`` after this many seconds, not counting suspensions and paused destinations."""

        async def credit() -> float:
            return await self.pause_credit_by_now() + self.resting.paused_seconds

        return PauseAwareTimer(seconds, callback, credit, self.pause_credit + self.resting.paused_seconds)

    async def pause_credit_by_now(self) -> float:
        """Return ``pause_credit``, updated to include a suspension that has only just ended."""
        with contextlib.suppress(EffectLogError):
            await self.engine.read(self.owner.notice_pause())
        return self.pause_credit

    def pause_credit_blocking(self) -> float:
        with contextlib.suppress(EffectLogError):
            self.engine.call(self.owner.notice_pause()).result()
        return self.pause_credit

    # --- active calls --------------------------------------------------------------------------

    def replayable(self, key: str) -> EffectRow | None:
        """Return the row, and note the call, if a request has completed the effect and its key is free."""
        effect = self.journal.get(key)
        if effect is None or effect.state is not EffectState.COMPLETED or effect.resolved_by is not None:
            return None
        if key in self._in_flight:  # Checked last: a call frees its key after submitting its outcome.
            return None
        self.called.add(key)
        self.moved_at = time.monotonic()
        return effect

    def enter(self, key: str, task: asyncio.Task[Any] | None) -> InFlight | None:
        """Reserve a key and return None, or return the call that holds it. ``task`` is the async caller."""
        self.called.add(key)
        with self._lock:
            other = self._in_flight.get(key)
            if other is None:
                self._in_flight[key] = InFlight(self._lock, task)
                self.moved_at = time.monotonic()
            return other

    def enter_wait(self, what: str) -> tuple[str, InFlight]:
        """Count a wait for other runs as an active call, under a new key that ``leave`` frees."""
        with self._lock:
            key = f"{what} #{next(_wait_numbers)}"
            call = self._in_flight[key] = InFlight(self._lock, None)
            self.moved_at = time.monotonic()
        return key, call

    def leave(self, key: str) -> None:
        """Free a key and wake its waiters. If no calls remain, run the ``when_quiet`` callbacks."""
        with self._lock:
            over = self._in_flight.pop(key).finish()
            self.moved_at = time.monotonic()
            callbacks, self._quiet = ((), self._quiet) if self._in_flight else (self._quiet, ())
        if over is not None:
            over.set_result(None)
        for callback in callbacks:
            callback()

    def when_quiet(self, callback: Callable[[], None]) -> bool:
        """Return True if no effect call is active. Otherwise run ``callback`` when the last one ends."""
        with self._lock:
            if not self._in_flight:
                return True
            self._quiet += (callback,)
            return False

    def cancel_requests(self) -> None:
        """Cancel the asyncio tasks of all active async effect calls."""
        with self._lock:
            calls = list(self._in_flight.values())
        for call in calls:
            call.cancel()

    @property
    def under_way(self) -> int:
        """The number of active effect calls."""
        return len(self._in_flight)

    @property
    def any_call(self) -> InFlight | None:
        return next(iter(list(self._in_flight.values())), None)

    def begin_request(self, key: str, timeout: float | None) -> None:
        """Set the deadline for this call's request, which starts now."""
        self._in_flight[key].due_at = (
            None if timeout is None else time.monotonic() - self.pause_credit + timeout
        )

    def requests_due_at(self, otherwise: float) -> float:
        """Return the latest monotonic deadline of the active calls. ``otherwise`` is the default deadline."""
        return max((self.due_at(key, otherwise) for key in list(self._in_flight)), default=otherwise)

    def due_at(self, key: str, otherwise: float) -> float:
        """Return the monotonic deadline of this call's request, or ``otherwise`` if it has no timeout."""
        call = self._in_flight.get(key)
        return otherwise if call is None or call.due_at is None else call.due_at + self.pause_credit

    def own_request(self, key: str, request: asyncio.Task[Any]) -> None:
        """Register the asyncio task that makes this call's request. Only the attempt may cancel it."""
        self._in_flight[key].task = request

    def leave_behind(self, key: str) -> None:
        """Note that the caller was cancelled, so the call's current request will not be retried."""
        self._in_flight[key].left_behind = True
        self.given_up.add(key)

    def is_left_behind(self, key: str) -> bool:
        return self._in_flight[key].left_behind

    def has_returned(self, key: str) -> bool:
        """Whether the effect has a result or a permanent failure, whose record may still be pending."""
        call, effect = self._in_flight.get(key), self.journal.get(key)
        return (call is not None and call.returned) or (effect is not None and effect.settled_for_good)

    def finish_in_background(self, call: Coroutine[Any, Any, Any]) -> None:
        """Finish an effect call in the background after its caller was cancelled."""
        task = asyncio.get_running_loop().create_task(call)
        self._left_behind.add(task)
        task.add_done_callback(self._left_behind.discard)
        task.add_done_callback(retrieve_exception)  # The journal already has the call's outcome.

    def doing(self) -> str:
        """Describe the attempt's task, run and active effects for a message."""
        keys = list(self._in_flight)
        effects = ", ".join(
            map(repr, keys) if user_warnings.show_effect_keys else keys and [user_warnings.HIDDEN]
        )
        return f"task {self.task.name} (run {self.run_id}" + (f", effect {effects})" if effects else ")")

    # --- the journal ---------------------------------------------------------------------------

    def learn(self, effect: EffectRow | None) -> None:
        """Copy a stored row into the attempt's journal, unless the journal has a newer version."""
        with self._lock:
            known = None if effect is None else self.journal.get(effect.key)
            if effect is not None and (known is None or effect.version >= known.version):
                self._take_over(effect)

    def _take_over(self, effect: EffectRow) -> None:
        """Adopt a row. If an earlier owner's request has returned, assume that it was only just sent."""
        known, self.journal[effect.key] = self.journal.get(effect.key), effect
        if known is None or known.executing in ((), (self.fence.attempt,)):
            return
        if {*known.executing} - {*effect.executing, self.fence.attempt}:
            self._returned_at[effect.key] = time.monotonic()

    def relearn(self, key: str, effect: EffectRow | None) -> None:
        """Adopt the row that the store returned with a refusal. It overrides any locally predicted row."""
        with self._lock:
            if effect is None:
                self.journal.pop(key, None)
            else:
                self._take_over(effect)

    def record(self, command: c.FinishEffect, receipt: Receipt | None = None) -> None:
        """Submit an outcome to the engine. A caller with a ``receipt`` waits for the row, or foresees it."""
        if receipt is None:
            self.foresee(command)
        with self._lock:
            call = self._in_flight[command.key]
            call.due_at = None  # The effect's ``timeout=`` ends with its request.
            call.returned = receipt is not None
            self._returned_at[command.key] = time.monotonic()
            if command.outcome is c.RequestOutcome.COMPLETED and not call.left_behind:
                self._answered.add(command.key)
        if receipt is None and (effect := self.journal[command.key]).state is EffectState.COMPLETED:
            # This failure lets an earlier attempt's late result complete the effect. A replay waits for that.
            receipt = self.waits.unconfirmed = Receipt(f"effect {effect.name}", None)
        self.post(command, partial(self._recorded, receipt))
        self.observer.outcome(command)

    def foresee(self, command: c.FinishEffect) -> None:
        """Predict the row that the store will hold. Does nothing if the store has returned that row."""
        with self._lock:
            _foresight.apply(self.run.row, self.journal[command.key], command)

    def committed(self, command: c.FinishEffect, effect: EffectRow) -> None:
        """Adopt an outcome that a transactional effect committed with its writes, bypassing the engine."""
        self.learn(effect)
        with self._lock:
            self._returned_at[command.key] = time.monotonic()
            self._answered.add(command.key)
        self.observer.outcome(command)

    def post(self, command: c.FinishEffect, resolve: Resolve) -> None:
        """Submit an outcome. Retry for at least one lease period, because even a late outcome is evidence."""
        until = max(self.lease_until, time.monotonic() + self.runtime.lease)
        self.engine.post(command, until=until, resolve=resolve, chain=self.chain)

    def _recorded(
        self, receipt: Receipt | None, outcomes: list[c.Outcome] | None, error: BaseException | None
    ) -> list[asyncio.Future[Any]]:
        if error is not None:
            logger.error(
                "effectlog: an outcome of run %s, attempt %s could not be recorded; the effect is in doubt: "
                "%s",
                self.run_id,
                self.fence.attempt,
                error,
                extra=self.extra,
            )
            self.end(StopReason.LOST, str(error))
        for outcome in outcomes or ():
            if isinstance(outcome, c.EffectStored):
                self.learn(outcome.effect)
            if not isinstance(outcome, c.EffectStored) or outcome.late or self._is_evidence(outcome.effect):
                self.end(StopReason.LOST)
        return [] if receipt is None else receipt.close(stored=not self.lost)

    def _is_evidence(self, effect: EffectRow) -> bool:
        """Whether the store completed the effect with this attempt's result after the run had moved on."""
        return effect.resolved_by is not None and effect.resolved_by == late_outcome_of(self.fence.attempt)

    def settle_left(
        self, effect: EffectRow, settle: float, *, also_own: bool, known: float | None = None
    ) -> float:
        """Return the seconds until earlier requests must be visible at the destination.

        Requests of earlier attempts are timed from ``known``, or else from the start of this attempt, when
        their owner was gone. With ``also_own``, requests that this attempt made or saw return are timed from
        their return.
        """
        since = self._returned_at.get(effect.key) if also_own else None
        if effect.attempt != self.fence.attempt or any(n != self.fence.attempt for n in effect.executing):
            sent = self.began if known is None else known  # ``known`` may predate this machine's boot.
            since = sent if since is None else max(since, sent)
        return 0.0 if since is None else max(0.0, since + settle - time.monotonic())

    def warn_repeated(self, call: EffectCall) -> None:
        """Warn, once per key, that one attempt used a key twice."""
        if call.key in self._answered:
            self.warn(
                call.key,
                f"effect key {call.key!r} ({call.spec.name}) was used again in attempt {self.fence.attempt} "
                f"of run {self.run_id}: the recorded result is returned and nothing is sent. If these are "
                "two operations, add a parameter to the function and its key, with the first call's value as "
                "its default. Unfinished runs then find that call's record, if the effect is a module-level "
                "function whose key is a template over plain arguments, without ignore=",
            )
        self._answered.add(call.key)

    def warn(self, about: str, message: str) -> None:
        """Issue a warning, at most once per attempt for each value of ``about``."""
        with self._lock:
            if about in self._warned:
                return
            self._warned.add(about)
        user_warnings.warn_caller(message, self.extra)

    # --- cleanup -------------------------------------------------------------------------------

    def free_state(self) -> None:
        """Free the attempt's data after it has finished executing.

        A pooled connection that the body opened keeps a reference to the context in which it was created.
        That context keeps the attempt alive for as long as the connection exists.
        """
        self.interrupt = _no_body  # Break the reference cycle, so memory is freed immediately.
        self.earlier = self.refusals = None  # They refer to this attempt too.
        self.unstored, self.stand_ins, self.unkeyed = {}, {}, {}
        if not self._in_flight:
            self.run = replace(self.run, args=b"", effects=[], marks=[])
            self.journal, self.waits = {}, Waits(())


# --- Posting marks ------------------------------------------------------------------------------------------
# An awaited run's *failure* is recorded only just before the body's next write. A body that has acted on the
# failure therefore sees it again in every attempt. If the body just let the error propagate, retrying both
# runs can still succeed. Recording another awaited run's outcome doesn't count as acting on a failure.


def post_mark(attempt: Attempt, command: c.Mark, receipt: Receipt | None = None) -> None:
    """Submit a mark ahead of later writes, without waiting. If it can't be recorded, the attempt is lost."""
    if command.kind is not MarkKind.RESULT:
        record_failures(attempt)

    def recorded(outcomes: list[c.Outcome] | None, error: BaseException | None) -> list[asyncio.Future[Any]]:
        if error is not None:
            logger.error(
                "effectlog: a mark of run %s, attempt %s could not be recorded: %s",
                attempt.run_id,
                attempt.fence.attempt,
                error,
                extra=attempt.extra,
            )
            attempt.end(StopReason.LOST, str(error))
        refused = [outcome for outcome in outcomes or () if not isinstance(outcome, c.MarkStored)]
        if refused:
            stopped_by(attempt, refused[0])
        return [] if receipt is None else receipt.close(stored=error is None and not refused)

    attempt.engine.post(command, until=attempt.lease_until, resolve=recorded, chain=attempt.chain)


def record_failures(attempt: Attempt) -> None:
    """Record the failures of awaited runs, because the body is about to act on them."""
    attempt.waits.unfit = None
    if not attempt.waits.failures:
        return
    failures, attempt.waits.failures = attempt.waits.failures, []
    for failure in failures:
        post_mark(attempt, failure)


def stopped_by(attempt: Attempt, outcome: c.Outcome) -> EffectLogControl:
    """End the attempt after the store refused one of its commands. Return the control signal to raise."""
    cancelling = isinstance(outcome, c.Refused) and outcome.reason is c.Refusal.CANCELLING
    attempt.end(StopReason.CANCELLED if cancelling else StopReason.LOST)
    return attempt.signal()
