"""Decides which calls wait for an effect's ``own_pause``, as the mails of Django's outbox do.

The doubts that began the pause may all come from one bad batch. So a run *bypasses* the pause if its fair key
has had no doubt since then. A key's runs do that one at a time, and their outcomes never end the pause. One
pause therefore costs each key one more doubt at most. The stored effects and attempts show all this, so it
holds across processes and restarts.
"""

from __future__ import annotations

import time

from msgspec.structs import replace

from effectlog._base.contract import Destination
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.limits.slots import to_wall, wait_for_slot
from effectlog._core.effects.sync_or_async import Commit, Read, Sleep
from effectlog.store import commands as c
from effectlog.store.protocol import Store
from effectlog.store.rules.rate_limits import URGENT

_BEHIND, _POLL = 3.0, 0.05
"""The seconds that a run waits for another of its key, in the worker and then parked, and between checks."""


class _ReadKey(Read[tuple[bool, bool]]):
    """Read whether the pause stops the run's fair key, and whether another run of that key goes first."""

    pause: str

    async def read(self, store: Store) -> tuple[bool, bool]:
        for row in await store.limits():
            if row.name == self.pause and row.down_since is not None:
                since = row.down_since + to_wall(row, store.clock)
                return await self.attempt.engine.reads.key_in_outage(self.attempt.run_id, since)
        return True, False  # An operator's pause stops every key.


async def passes_own_pause(state: CallState, pause: Destination) -> bool:
    """Check an effect's ``own_pause``. Return False after a wait: the caller must then start over.

    The *started* record checks only one limit, which is the destination's.
    """
    outcome = await Commit(state.attempt, c.CountLookUp(c.Limit(pause.limit_name, lane=URGENT)), acts=False)
    turn = outcome.turn if isinstance(outcome, c.Refused) else None
    if turn is not None and (wait := await _wait_of_key(state, pause, turn)) is not None:
        await wait_for_slot(state, wait, of=pause)
        state.lane = None  # It is no lane of the destination's queue.
        return False
    state.probes_own, state.bypasses_own = isinstance(outcome, c.Probing), turn is not None
    return True


async def _wait_of_key(state: CallState, pause: Destination, turn: c.Turn) -> c.Turn | None:
    """Return how long the call must wait, or None if it may bypass the pause now."""
    attempt, end = state.attempt, time.monotonic() + _BEHIND
    while time.monotonic() < end:
        stopped, behind = await _ReadKey(attempt, pause.limit_name)
        if stopped or not behind:
            return turn if stopped else None
        await Sleep(attempt, _POLL)
        attempt.check_open()
    # A request that hangs must not fill the task's slots with waiting runs. But ``turn`` is behind the batch.
    return replace(turn, delay=min(turn.delay, _BEHIND))
