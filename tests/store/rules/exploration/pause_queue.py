"""Explores one destination's row with two runs in its queue, and with real times, which ``world.py`` lacks.

The production rules and upkeep change the row. What must hold is kept beside it, and never read from it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

from msgspec.structs import astuple, replace

from effectlog._base.model import MarkKind
from effectlog._core.worker.limits import tidy_limits
from effectlog.store import commands as c
from effectlog.store.rows import LimitRow
from effectlog.store.rules import holds_and_waits, rate_limits
from effectlog.store.rules.execute import execute
from effectlog.store.working_set import WorkingSet

BANK = "bank"
_DEAL = c.DealPlaces(BANK, resumed=True)
_EPOCH = 1e6
"""How far the wall clock is ahead of the rate limit's."""


class BrokenError(Exception):
    """A promise is broken."""


class Run(NamedTuple):
    state: str = "ready"
    """``ready``, ``refused`` but not yet parked, ``parked`` or ``sent``."""
    slot: float = 0.0
    lane: int = 0
    stopped: bool = False
    looks_up: bool = False


class Queue(NamedTuple):
    events: int
    """How many more may happen. The runs' own moves are free."""
    row: tuple[Any, ...] | None = None
    runs: tuple[Run, ...] = (Run(), Run())
    now: float = 1000.0
    boot: str = "1"
    paused: bool = False
    down_since: float | None = None
    probe_at: float = 0.0
    asked_until: float = 0.0

    @property
    def down(self) -> bool:
        return self.down_since is not None

    def loaded(self) -> WorkingSet:
        working_set = WorkingSet(_EPOCH + self.now, self.now, self.boot)
        if self.row is not None:
            row = working_set.limits[BANK] = LimitRow(*self.row)
            row.places = list(row.places)
        return working_set

    def saved(self, working_set: WorkingSet) -> Queue:
        if (row := working_set.limits.get(BANK)) is None:
            return self._replace(row=None)
        changed = BANK in working_set.changed_limits
        return self._replace(row=astuple(replace(row, places=tuple(row.places)))) if changed else self

    def after(self, *commands: Any) -> Queue:
        working_set, runs = self.loaded(), list(self.runs)
        for command in commands:
            if not isinstance(command, c.DealPlaces):
                execute(working_set, command)
            elif interval := rate_limits.dealt_at(working_set, command):  # The stores' statement does this.
                for place, run in enumerate(sorted(run for run in runs if run.state == "parked"), 1):
                    runs[runs.index(run)] = run._replace(slot=self.now + place * interval)
                last = [(run.lane, _EPOCH + run.slot) for run in sorted(runs) if run.state == "parked"]
                rate_limits.put_last_places(working_set, command, last)
        return self.saved(working_set)._replace(runs=tuple(runs))

    def at(self, now: float) -> Queue:
        expired = now >= max(self.probe_at, self.asked_until) + 300
        return self._replace(now=now, down_since=None if expired else self.down_since)

    def tidied(self) -> Queue:
        commands: list[Any] = []

        async def read(rows: Any) -> Any:
            return rows

        async def commit(*more: Any) -> None:
            commands.extend(more)

        clock = SimpleNamespace(
            identity=self.boot, monotonic=lambda: self.now, wall=lambda: _EPOCH + self.now
        )
        store = SimpleNamespace(clock=clock, limits=self.loaded().limits.values)
        with contextlib.suppress(StopIteration):
            tidy_limits(SimpleNamespace(store=store, read=read, commit=commit)).send(None)  # type: ignore[arg-type]
        return self.after(*commands)


def _promise(kept: object, otherwise: str) -> None:
    if not kept:
        raise BrokenError(otherwise)


def _request(queue: Queue, *, looks_up: bool = False) -> tuple[Queue, Run]:
    working_set, now = queue.loaded(), queue.now
    outcome = execute(working_set, c.CountLookUp(c.Limit(BANK), spares_probe=looks_up))
    queue, early = queue.saved(working_set), queue.down and now < queue.probe_at
    if isinstance(outcome, c.Refused):
        _promise(queue.paused or early or now < queue.asked_until, "a request waits for nothing")
        turn = outcome.turn
        return queue, Run("refused", now + turn.delay, turn.lane, turn.stopped, looks_up)
    _promise(not queue.paused, "a request starts during an operator's pause")
    _promise(now >= queue.asked_until, "a requested pause is shortened")
    _promise(not early, "a probe starts before its pause is over")
    _promise(isinstance(outcome, c.Probing) == queue.down, "a sender is told wrongly whether it probes")
    if queue.down_since is not None and not looks_up:
        queue = queue._replace(probe_at=now + min(max(5, (now - queue.down_since) / 2), 300))
    return queue, Run("sent")


def _park(queue: Queue, run: Run) -> tuple[Queue, Run]:
    working_set = queue.loaded()
    wait = c.Wait(MarkKind.RATE, BANK, delay=run.slot - queue.now, lane=run.lane, stopped=run.stopped)
    parked = holds_and_waits._parked(working_set, "run", wait)
    moved = Run("parked", run.slot, run.lane) if parked else Run()
    return queue.saved(working_set), moved._replace(looks_up=run.looks_up)


def _events(queue: Queue) -> Iterator[tuple[str, Queue]]:
    now, up = queue.now, queue._replace(down_since=None, probe_at=0.0)
    yield "an operator pauses", up.after(c.PauseLimit(BANK, "ann"))._replace(paused=True)
    yield "an operator resumes", up.after(c.PauseLimit(BANK, None), _DEAL)._replace(paused=False)
    down = queue if queue.paused or queue.down else queue._replace(down_since=now, probe_at=now + 5)
    yield "requests fail", down.after(c.NoteOutage(BANK, down=True))
    yield "a request is answered", up.after(c.NoteOutage(BANK, down=False), _DEAL)
    asked = queue._replace(asked_until=max(queue.asked_until, now + 60))
    yield "the destination asks for 60 s", asked.after(c.SlowDownAll(BANK, 60))
    yield "a worker's upkeep", queue.tidied()
    for seconds in (5, 100, 100_000):
        yield f"{seconds} s pass", queue.at(now + seconds)
    if queue.paused:
        yield "an earlier upkeep's deletion lands", queue.after(c.ForgetLimit(BANK, 86_400))
        runs = tuple(Run(looks_up=run.looks_up) if run.state == "refused" else run for run in queue.runs)
        yield "the machine reboots", queue._replace(boot=queue.boot + "1", asked_until=0.0, runs=runs)


def _moves(queue: Queue) -> Iterator[tuple[str, Queue]]:
    for run, other in (queue.runs, queue.runs[::-1]):
        if run.state == "refused":
            after, moved = _park(queue, run)
        elif run.state != "sent" and run.slot <= queue.now:
            after, moved = _request(queue, looks_up=run.looks_up)
        else:
            continue
        yield f"a {run.state} run is {moved.state}", after._replace(runs=tuple(sorted((moved, other))))
    if queue.events:
        yield from _events(queue._replace(events=queue.events - 1))


def _check(queue: Queue) -> None:
    _request(_request(queue)[0])
    if queue.paused:
        row = queue.tidied().loaded().limits[BANK]
        _promise(
            row.clock == queue.boot and row.paused_until > queue.now + 3500, "the listed pause would end"
        )
        return
    free = queue.at(max(queue.now, queue.asked_until, queue.probe_at))
    # Upkeep has to reassign slots only if no one has ended the outage.
    runs = (free.tidied() if queue.probe_at else free).runs
    slots = [run.slot for run in runs if run.state == "parked"]
    _promise(max(slots, default=0) <= free.now + 3, "a run stays parked after the pause")


def search(events: int, *, looks_up: bool = False) -> tuple[int, str]:
    """Return the number of states, and the first broken promise with a shortest trace.

    With ``looks_up``, one of the runs wants a look-up in place of a request.
    """
    found = [Queue(events, runs=(Run(), Run(looks_up=looks_up)))]
    traces: dict[Queue, tuple[str, ...]] = {found[0]: ()}
    for queue in found:
        try:
            _check(queue)
        except BrokenError as broken:
            return len(found), "\n  ".join([str(broken), *traces[queue]])
        for text, after in _moves(queue):
            if after not in traces:
                traces[after] = (*traces[queue], text)
                found.append(after)
    return len(found), ""
