"""Applies a batch of commands in one PostgreSQL transaction.

The lock order is fixed: concurrency-limited tasks, dead owners, marks, runs by id, idempotency keys. A
command that would stall the batch is *set aside*: it is skipped and returns ``Refusal.BUSY``. Commands are
set aside if another transaction locks their run, or if they start an effect while the session is down.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from effectlog.store import commands as c
from effectlog.store import row_mapping
from effectlog.store.postgres.claims import claim, purge
from effectlog.store.rules import rate_limits
from effectlog.store.rules.claims import limited_names
from effectlog.store.rules.execute import execute
from effectlog.store.rules.working_set import needs

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog.store.postgres.batch import Batch


class SessionLostError(Exception):
    """An effect can't start while this process's liveness session reconnects. Nothing was written."""


def is_start(command: c.Command) -> bool:
    return isinstance(command, c.StartEffect)


@dataclass(slots=True)
class SetAside:
    """The work to skip in the current try of a batch."""

    runs: frozenset[str] = frozenset()
    """Runs whose rows are locked by another transaction."""
    starts: bool = False
    """Whether to skip starting effects, because this process's liveness session is reconnecting."""
    claims: bool = False
    """Whether to skip claims while the session reconnects, leaving the runs to connected workers."""
    apart: bool = False
    """Whether to claim runs one at a time, because the database refused to store one run's row."""

    def takes(self, command: c.Command) -> bool:
        if self.starts and is_start(command):
            return True
        return not isinstance(command, c.Renew) and not self.runs.isdisjoint(needs((command,)).runs)

    def without_blocked(self, command: c.Renew) -> c.Renew:
        return replace(command, fences=tuple(f for f in command.fences if f.run_id not in self.runs))


async def apply_batch(
    batch: Batch, commands: Sequence[c.Command], aside: SetAside, *, verify_dead: bool
) -> list[c.Outcome]:
    """Apply the commands in order. Raise BlockedError if another transaction locks a run they need."""
    doing = [None if aside.takes(command) else _trimmed(command, aside) for command in commands]
    present = [command for command in doing if command is not None]
    await batch.lock_limits(limited_names(present))
    alive = await _alive(batch, present) if verify_dead else frozenset[str]()
    await batch.lock_marks({run_id for command in present if (run_id := _marked(command))})
    await batch.load(needs(present))
    outcomes: list[c.Outcome] = []
    for command in doing:
        if command is None:
            outcomes.append(c.Refused(c.Refusal.BUSY))
        else:
            outcomes.append(await _perform(batch, _without_live_owners(command, alive), aside))
    await batch.flush()
    return [_complete(*pair, aside) for pair in zip(commands, outcomes, strict=True)]


def _marked(command: c.Command) -> str | None:
    """Return the id of the run that the command parks or sends a signal, question or answer to."""
    match command:
        case c.EndAttempt(wait=c.Wait()) | c.Ask():
            return command.fence.run_id
        case c.EndAttempt() if command.asks:
            return command.fence.run_id
        case c.Mark(fence=None) | c.AnswerQuestion():
            return command.run_id
        case _:
            return None


def _trimmed(command: c.Command, aside: SetAside) -> c.Command:
    return aside.without_blocked(command) if isinstance(command, c.Renew) else command


def _complete(command: c.Command, outcome: c.Outcome, aside: SetAside) -> c.Outcome:
    if isinstance(command, c.Renew) and isinstance(outcome, c.Renewed) and aside.runs:
        blocked = frozenset(fence.run_id for fence in command.fences) & aside.runs
        return replace(outcome, blocked=blocked)
    return outcome


async def _alive(batch: Batch, commands: Sequence[c.Command]) -> frozenset[str]:
    """Return the owners that the commands presume dead but that hold their liveness lock again.

    The remaining owners can't re-register until the transaction ends, so none revives during a takeover.
    """
    said: frozenset[str] = frozenset().union(*(getattr(command, "dead_owners", ()) for command in commands))
    return said - await batch.without_lock(said) if said else said


def _without_live_owners(command: c.Command, alive: frozenset[str]) -> c.Command:
    if alive and isinstance(command, (c.EndAttempt, c.SettleEffect, c.CancelRun, c.RetryRun)):
        return replace(command, dead_owners=command.dead_owners - alive)
    return command


async def _perform(batch: Batch, command: c.Command, aside: SetAside) -> c.Outcome:
    match command:
        case c.Claim() if aside.claims:
            return c.Claimed((), batch.working_set.now)
        case c.Claim():
            return await claim(batch, command, apart=aside.apart)
        case c.Purge():
            return await purge(batch, command)
        case c.DealPlaces():
            if interval := rate_limits.dealt_at(batch.working_set, command):
                await batch.write("deal_places", command.name, batch.working_set.now, interval)
                last = await batch.fetch("last_places", command.name)
                rate_limits.put_last_places(batch.working_set, command, last)
                batch.news = True
        case c.Subscribe():
            rows = {(s.event, s.task): row_mapping.subscription_insert(s) for s in command.subscriptions}
            await batch.write("remove_subscriptions", list(command.tasks))
            if rows:
                await batch.write_rows("save_subscription", list(rows.values()))
        case c.ReportWorker():
            for (beat_at,) in await batch.fetch("last_beat", command.owner):
                if beat_at > batch.working_set.now:
                    await batch.write("go_by_clock_set_back", batch.working_set.now, beat_at)
            row = (command.owner, command.worker, command.host, command.pid, command.concurrency)
            seen = (batch.working_set.now, command.claimed_at, list(command.tasks))
            await batch.write("save_worker", *row, *seen)
        case c.RemoveWorker():
            await batch.write("remove_worker", command.owner)
        case _:
            return execute(batch.working_set, command)
    return c.Done()
