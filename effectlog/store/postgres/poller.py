"""Decides when a worker asks PostgreSQL for work or for dead owners, so that a fleet doesn't ask N times.

Each worker sends one *poll* a second, which sees every due run whatever has become of the notifications. Some
polls include a *survey* of all leases and owners: the larger the fleet, the fewer of one worker's. Everything
else here only saves time or statements, and a mistake in it lasts until the next poll.
"""

from __future__ import annotations

import math
import random
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from effectlog.store import commands as c
from effectlog.store.postgres.host_processes import this_host
from effectlog.store.postgres.liveness import PostgresLiveness
from effectlog.store.postgres.news import ANYTHING, Announcer, Hint, digest
from effectlog.store.protocol import TO_WAKE, Due
from effectlog.store.rows import StoredRun
from effectlog.store.rules.claims import limited_names
from effectlog.store.turns import Claimant

POLL = 1.0
"""Seconds between polls. Behind a pooler, where no notification arrives, it is half as long."""
DEPUTY_WAITS = 0.05
"""Seconds, besides round trips, until a second worker checks that the named one has claimed its run."""
_SURVEYS = 4.0
"""Surveys per second of a whole fleet."""
_LONGEST_UNSURVEYED = 5.0
"""Seconds. All other workers may have died at once."""
_LAG, _LONGEST_LAG = 0.03, 0.25
"""Seconds, for each worker and in all, by which the loser of a race may come late to the next one."""
_AFTER_EXIT = 0.25
"""Seconds of alert after a process has exited, in which the server releases its lock."""


class PostgresPoller:
    """See ``turns.Poller``. ``fetch`` runs SQL on the pool."""

    def __init__(
        self,
        worker: Claimant,
        sql: Mapping[str, str],
        announcer: Announcer,
        liveness: PostgresLiveness,
        fetch: Callable[..., Awaitable[list[Any]]],
    ) -> None:
        self.owner = worker.owner
        self.ready = False
        self.due_from = -math.inf
        self._worker = worker
        self._sql = sql
        self._announcer = announcer
        self._liveness = liveness
        self._fetch = fetch
        self._lock = threading.Lock()
        self._poll_at = self._survey_at = self._alert_until = 0.0
        self._lapse_at = self._check_at = math.inf
        self._race_at = math.inf
        """When a run may become claimable for which nobody is named, as at the end of a sleep."""
        self._racing = False
        self._lag = 0.0
        self._blocked = False
        """Whether a concurrency limit may be keeping due runs from this worker, so that any end is news."""
        self._heard_from = math.inf
        """The earliest due time that was announced since the last look began."""
        self._due_tasks: list[str] = []
        self._workers, self._table_size = 1, 0
        self._ahead = self._round_trip = 0.0
        announcer.listeners.add(self)
        liveness.neighbours.listeners.add(self._on_exit)

    def close(self) -> None:
        self._liveness.neighbours.listeners.discard(self._on_exit)
        self._announcer.listeners.discard(self)
        self._announcer.announce([ANYTHING])  # It may be this worker's turn.

    @property
    def look_at(self) -> float:
        for_work = min(self._check_at, self._race_at + self._lag) if self.ready else math.inf
        return min(self._poll_at, self._lapse_at, for_work)

    async def due(self, tasks: Sequence[str]) -> Due:
        began = time.monotonic()
        interval = min(POLL if self._liveness.session else POLL / 2, max(self._worker.lease / 4, POLL / 4))
        with self._lock:
            polls = began >= min(self._poll_at, self._lapse_at)
            surveys = polls and began >= min(self._survey_at, self._lapse_at)
            if polls:
                self._poll_at = began + interval
            self._racing = began >= self._race_at
            self._check_at = self._race_at = self._heard_from = math.inf
        args = list(tasks), TO_WAKE, -math.inf if polls else self.due_from, *[this_host()] * surveys
        # A plan for a small table may scan all of it. Another text gets a new plan.
        statement = f"{self._sql['survey' if surveys else 'next_due']} -- {self._table_size.bit_length()}"
        (row,) = await self._fetch(statement, *args)
        self._due_tasks, next_in, to_wake, first_due_at, server_now, self._table_size, *survey = row
        now = time.monotonic()
        self._ahead, self._round_trip = server_now - now, now - began
        with self._lock:
            if polls:
                self.due_from = min(first_due_at, server_now - POLL, self._heard_from)
            if next_in is not None:
                self._race_at = min(self._race_at, now + next_in)
        if not self._due_tasks:
            self._blocked = False
            self._end_race(won=False)
        if surveys:
            self._surveyed(began, *survey)
        return Due(bool(self._due_tasks), None, tuple(to_wake))

    def should_wake_parents(self, _planned_at: float) -> bool:
        return True  # The next poll may be a second away.

    def should_poll_after(self, runs: Sequence[StoredRun]) -> bool:
        # Only a claim of new runs surely leaves none behind. Later runs are announced.
        return {run.row.attempt for run in runs} != {1}

    # --- Whose turn it is -----------------------------------------------------------------------------------

    def hear(self, hint: Hint, named: Sequence[str]) -> None:
        now, before = time.monotonic(), self.look_at
        serves = bool(hint.task) and hint.task in map(digest, self._worker.tasks())
        with self._lock:
            if serves or hint == ANYTHING:
                self.due_from = min(self.due_from, hint.due_at)
                self._heard_from = min(self._heard_from, hint.due_at)
            if hint == ANYTHING:
                self._check_at = self._survey_at = now
            elif serves and not hint.runs:
                self._race_at = min(self._race_at, hint.due_at - self._ahead)
            elif self.owner in named[hint.runs :]:
                self._check_at = min(self._check_at, now + DEPUTY_WAITS + 3 * self._round_trip)
            if self._blocked:
                self._race_at = min(self._race_at, now)
        if serves and hint.runs and (not named or self.owner in named[: hint.runs]):
            self._worker.wake(True)
        elif self.look_at < before:
            self._worker.wake(False)

    def claimed(self, claim: c.Claim, runs: int) -> None:
        if not runs and not self._blocked:  # A claim skips a run that is locked for a moment.
            with self._lock:
                self._check_at = min(self._check_at, time.monotonic() + DEPUTY_WAITS)
        self._blocked = not runs or bool(limited_names([claim]))
        self._end_race(won=runs > 0)

    def _end_race(self, *, won: bool) -> None:
        """Let the winner come first again, and spread the others out behind it."""
        if self._racing:
            longest = min(_LAG * self._workers, _LONGEST_LAG)
            self._lag = 0.0 if won or self._workers == 1 else random.uniform(_LAG, longest)  # noqa: S311
            self._racing = False

    def set_ready(self, ready: bool) -> None:
        if ready != self.ready:
            self.ready = ready
            left = () if ready else self._due_tasks
            self._announcer.announce([Hint(task, self.due_from, 1) for task in left])

    # --- Other owners ---------------------------------------------------------------------------------------

    @property
    def alert(self) -> bool:
        return time.monotonic() < self._alert_until

    def _surveyed(
        self, began: float, lease_left: float, unlocked: bool, pids: list[str], near: list[str], workers: int
    ) -> None:
        self._workers = max(workers, 1)
        self._lapse_at = time.monotonic() + lease_left if lease_left > 0 else math.inf
        rest = min(workers / _SURVEYS, _LONGEST_UNSURVEYED, self._worker.lease / 4)
        self._survey_at = began + rest * random.uniform(0.5, 1.0)  # noqa: S311 - spreads the fleet's surveys
        if self._liveness.session is not None:
            self._liveness.neighbours.watch(pids)
            self._liveness.neighbours.workers = near
            if unlocked:
                self._liveness.neighbours.call_in_turn(lambda: self._alarm(POLL))
        if lease_left <= 0:
            self._alarm(POLL)

    def _on_exit(self) -> None:
        self._alarm(_AFTER_EXIT)

    def _alarm(self, seconds: float) -> None:
        self._survey_at = 0.0
        self._alert_until = max(self._alert_until, time.monotonic() + seconds)
        self._worker.alarm()
