"""The tools for writing guarantees: topics, assertions and a scratch namespace in a store."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from effectlog._base.model import AttemptOutcome, Policy, RunState
from effectlog.errors import StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.protocol import Store
from effectlog.store.rows import EffectRow, NewRun, RequestClock, RunRow, StoredRun

type _Check = Callable[[Bench], Awaitable[None]]

LEASE = 60.0
"""A lease duration, in seconds, that is long enough not to expire during a check."""

SOON = (0.3, 3.0, 30.0)
"""Seconds until a deadline that a check waits for. A store that is too slow for one gets the next."""

ENDED = (RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED)


@dataclass(frozen=True, slots=True)
class Guarantee:
    """One requirement on a store. If ``shared``, the check needs two store objects with the same data."""

    name: str
    topic: str
    shared: bool
    check: _Check


class Topic:
    """A group of related guarantees, in definition order."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.guarantees: list[Guarantee] = []

    def guarantee(self, name: str, *, shared: bool = False) -> Callable[[_Check], _Check]:
        def register(check: _Check) -> _Check:
            self.guarantees.append(Guarantee(name, self.name, shared, check))
            return check

        return register


class GuaranteeBroken(AssertionError):
    """The store violated the guarantee being checked."""


def expect(condition: object, otherwise: str) -> None:
    if not condition:
        raise GuaranteeBroken(otherwise)


def equal(actual: object, wanted: object, what: str) -> None:
    if actual != wanted:
        raise GuaranteeBroken(f"{what}: expected {wanted!r}, got {actual!r}")


def expect_refused(outcome: c.Outcome, *reasons: c.Refusal) -> c.Refused:
    """Raise GuaranteeBroken unless the command was refused, for one of ``reasons`` if any are given."""
    if not isinstance(outcome, c.Refused):
        raise GuaranteeBroken(f"the command was accepted ({type(outcome).__name__}); expected a refusal")
    if reasons and outcome.reason not in reasons:
        wanted = " or ".join(f"'{reason}'" for reason in reasons)
        raise GuaranteeBroken(f"the command was refused as '{outcome.reason}'; expected {wanted}")
    return outcome


def accepted[T](outcome: c.Outcome, kind: type[T]) -> T:
    """Return the outcome if it is an instance of ``kind``; otherwise raise GuaranteeBroken."""
    if not isinstance(outcome, kind):
        raise GuaranteeBroken(f"expected a {kind.__name__}, got {outcome!r}")
    return outcome


class Bench:
    """A private namespace in a store, for checking one guarantee.

    Every run and task has a random name, so the workers of a live store never claim the runs. A method whose
    name ends in ``_of`` builds a command without applying it.
    """

    def __init__(
        self,
        store: Store,
        open_store: Callable[[], Awaitable[Store]],
        pass_time: Callable[[float], Awaitable[None]] = asyncio.sleep,
        soon: float = SOON[0],
    ) -> None:
        self.store = store
        self.pass_time = pass_time
        self.prefix = f"check-{uuid.uuid4().hex[:12]}"
        self._open_store = open_store
        self._soon = soon
        self._deadline: float | None = None
        self._others: list[Store] = []
        self._made: list[str] = []
        self.undo: list[c.Command] = []
        """The commands with which ``clean`` removes any scratch data other than runs."""

    def deadline(self) -> float:
        """Return the seconds until a deadline. The steps before ``pass_deadline`` must end before it."""
        self._deadline = self.store.clock.monotonic() + self._soon
        return self._soon

    async def pass_deadline(self) -> None:
        if not self.too_slow:
            self._deadline = None
        await self.pass_time(self._soon + 0.1)

    @property
    def too_slow(self) -> bool:
        """Whether the deadline passed during the steps before it, so that a failure proves nothing."""
        return self._deadline is not None and self.store.clock.monotonic() >= self._deadline

    async def other(self) -> Store:
        """Open another store object on the same data, as a second process would."""
        store = await self._open_store()
        self._others.append(store)
        return store

    def name(self, text: str = "task") -> str:
        """Return a task, scope or owner name that is unique to this namespace."""
        return f"{self.prefix}.{text}"

    def new_run(self, task: str = "task", **fields: Any) -> NewRun:
        run = NewRun(id=f"{self.prefix}-{len(self._made)}", task=self.name(task), args=b"[]", **fields)
        self._made.append(run.id)
        return run

    async def batch(self, *commands: c.Command, tries: int = 10) -> list[c.Outcome]:
        try:
            outcomes = await self.store.apply(commands)
        except StoreError as error:  # A live store's workers lock the runs of every wait that they check.
            if error.reason is not StoreTrouble.RUN_LOCKED or tries == 1:
                raise
            return await self.batch(*commands, tries=tries - 1)
        equal(len(outcomes), len(commands), "the number of outcomes")
        return outcomes

    async def do(self, command: c.Command) -> c.Outcome:
        (outcome,) = await self.batch(command)
        return outcome

    async def refuses(self, command: c.Command, *reasons: c.Refusal) -> c.Refused:
        """Apply a command that the store must refuse."""
        return expect_refused(await self.do(command), *reasons)

    async def clean(self) -> None:
        """Remove this namespace's data, and close the extra store objects."""
        for store in self._others:
            await store.close()
        for command in self.undo:
            await self.store.apply([command])
        await self.batch(*(c.CancelRun(run_id, force=True) for run_id in self._made))
        for run_id in self._made:
            stored = await self.store.get(run_id)
            doubts = [effect.key for effect in stored.effects if effect.unsettled] if stored else []
            await self.store.apply([self.settle_of(run_id, key, applied=False) for key in doubts])
        await self.store.apply([c.Purge(0.0, ENDED, len(self._made), run_ids=tuple(self._made))])

    # --- runs ---------------------------------------------------------------------------------

    async def create(self, task: str = "task", **fields: Any) -> str:
        run = self.new_run(task, **fields)
        accepted(await self.do(c.CreateRuns((run,), run.task)), c.Created)
        return run.id

    def claim_of(self, *tasks: str, owner: str = "a", limit: int = 10, **fields: Any) -> c.Claim:
        fields.setdefault("lease", LEASE)
        fields.setdefault("tasks", tuple(c.TaskLimit((self.name(task),)) for task in tasks))
        return c.Claim(owner=self.name(owner), worker=f"worker {owner}", limit=limit, **fields)

    async def claimed(self, *tasks: str, **fields: Any) -> tuple[StoredRun, ...]:
        return accepted(await self.do(self.claim_of(*tasks, **fields)), c.Claimed).runs

    async def claim(self, *tasks: str, **fields: Any) -> list[str]:
        """Claim runs and return their ids in the order claimed."""
        return [stored.row.id for stored in await self.claimed(*(tasks or ("task",)), **fields)]

    async def take(self, run_id: str, **fields: Any) -> c.Fence:
        """Claim exactly this run."""
        claimed = await self.claimed(run_id=run_id, **fields)
        equal([stored.row.id for stored in claimed], [run_id], "the runs claimed by id")
        return c.Fence(run_id, claimed[0].row.attempt)

    async def running(self, *, task: str = "task", **fields: Any) -> c.Fence:
        """Create a run, claim it and return the attempt's fence."""
        return await self.take(await self.create(task), **fields)

    async def end(
        self,
        fence: c.Fence,
        state: RunState = RunState.SUCCEEDED,
        outcome: AttemptOutcome | None = None,
        **fields: Any,
    ) -> RunState:
        """End an attempt and return the run's new state."""
        return accepted(await self.do(self.end_of(fence, state, outcome, **fields)), c.RunMoved).state

    def end_of(
        self,
        fence: c.Fence,
        state: RunState = RunState.SUCCEEDED,
        outcome: AttemptOutcome | None = None,
        **fields: Any,
    ) -> c.EndAttempt:
        if outcome is None:
            outcome = AttemptOutcome.SUCCEEDED if state is RunState.SUCCEEDED else AttemptOutcome.ERROR
        if state is RunState.SUCCEEDED:
            fields.setdefault("result", b"null")
        return c.EndAttempt(fence, outcome, state, **fields)

    async def release(self, fence: c.Fence) -> None:
        await self.end(fence, RunState.PENDING, AttemptOutcome.RELEASED)

    async def park(self, fence: c.Fence, wait: c.Wait, **fields: Any) -> RunState:
        return await self.end(fence, RunState.WAITING, AttemptOutcome.WAITED, wait=wait, **fields)

    def expiry_of(self, fence: c.Fence, *, dead: str | None = "a", **fields: Any) -> c.EndAttempt:
        """Return the command with which another worker ends a dead owner's attempt."""
        return c.EndAttempt(
            fence,
            AttemptOutcome.EXPIRED,
            fields.pop("state", RunState.PENDING),
            guard=c.Guard.LAPSED,
            dead_owners=frozenset({self.name(dead)} if dead else ()),
            **fields,
        )

    async def crash(self, fence: c.Fence, **fields: Any) -> RunState:
        """End the attempt as if its owner had died, and return the run's new state."""
        return accepted(await self.do(self.expiry_of(fence, **fields)), c.RunMoved).state

    async def find_abandoned(self, fence: c.Fence, owner: str = "b", **fields: Any) -> c.Fence:
        """Simulate the death of owner ``a``, then claim the run as ``owner``."""
        await self.crash(fence)
        return await self.take(fence.run_id, owner=owner, **fields)

    async def stored(self, run_id: str) -> StoredRun:
        stored = await self.store.get(run_id)
        if stored is None:
            raise GuaranteeBroken(f"run {run_id} is gone")
        return stored

    async def run(self, run_id: str) -> RunRow:
        return (await self.stored(run_id)).row

    async def state(self, run_id: str) -> RunState:
        return (await self.run(run_id)).state

    # --- effects ------------------------------------------------------------------------------

    def start_of(self, fence: c.Fence, key: str = "charge", seen: int = 0, **fields: Any) -> c.StartEffect:
        fields.setdefault("policy", Policy.RESEND)
        fields.setdefault("operation_id", str(uuid.uuid5(uuid.NAMESPACE_OID, f"{fence.run_id}/{key}")))
        fields.setdefault("clock", RequestClock(self.store.clock.wall(), 5.0, "boot"))
        fields.setdefault("generation", 0)
        return c.StartEffect(
            fence=fence, key=key, seen=seen, name=f"effect {key}", fingerprints={"n": "1"}, **fields
        )

    async def start(self, fence: c.Fence, key: str = "charge", **fields: Any) -> EffectRow:
        """Start a request, by default against the effect's current stored version."""
        if "seen" not in fields:
            known = [effect for effect in (await self.stored(fence.run_id)).effects if effect.key == key]
            fields["seen"] = known[0].version if known else 0
        return accepted(await self.do(self.start_of(fence, key, **fields)), c.EffectStored).effect

    async def started(self, key: str = "charge", **fields: Any) -> c.Fence:
        """Create a running attempt that has one request in flight."""
        fence = await self.running()
        await self.start(fence, key, **fields)
        return fence

    def finish_of(
        self,
        fence: c.Fence,
        outcome: c.RequestOutcome = c.RequestOutcome.COMPLETED,
        key: str = "charge",
        **fields: Any,
    ) -> c.FinishEffect:
        if outcome is c.RequestOutcome.COMPLETED and "result_error" not in fields:
            fields.setdefault("result", b'"first"')
        return c.FinishEffect(fence, key, outcome, **fields)

    async def finish(
        self,
        fence: c.Fence,
        outcome: c.RequestOutcome = c.RequestOutcome.COMPLETED,
        key: str = "charge",
        **fields: Any,
    ) -> c.EffectStored:
        return accepted(await self.do(self.finish_of(fence, outcome, key, **fields)), c.EffectStored)

    def settle_of(self, run_id: str, key: str = "charge", *, applied: bool, **fields: Any) -> c.SettleEffect:
        if applied:
            fields.setdefault("result", b'"settled"')
        fields.setdefault("by", "ann")
        return c.SettleEffect(run_id, key, applied, **fields)

    async def settle(self, run_id: str, key: str = "charge", *, applied: bool, **fields: Any) -> EffectRow:
        command = self.settle_of(run_id, key, applied=applied, **fields)
        return accepted(await self.do(command), c.EffectStored).effect

    async def effect(self, run_id: str, key: str = "charge") -> EffectRow:
        for effect in (await self.stored(run_id)).effects:
            if effect.key == key:
                return effect
        raise GuaranteeBroken(f"effect {key!r} of run {run_id} is gone")
