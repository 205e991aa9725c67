"""Lists the stored rate limits, reassigns idle slots, and deletes unused limits."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog._base.model import LimitRecord
from effectlog.clock import utc
from effectlog.store import commands as c
from effectlog.store.rules.rate_limits import free_at, is_idle, last_use

if TYPE_CHECKING:
    from effectlog._core.engine.engine import Engine
    from effectlog.store.rows import LimitRow

_UNUSED_FOR = 86_400.0
"""Seconds after its last use at which a rate limit is deleted."""


async def list_limits(engine: Engine) -> list[LimitRecord]:
    store = engine.store
    rows = await engine.read(store.limits())
    # Rate limits use the same clock as leases: the server's wall clock if several machines share the store.
    now = store.clock.wall()
    ahead = {
        row.name: now - (store.clock.monotonic() if row.clock == store.clock.identity else now)
        for row in rows
    }
    return [_record(row, now, ahead[row.name]) for row in rows]


def _record(row: LimitRow, now: float, to_wall: float) -> LimitRecord:
    """Build a rate limit's record. ``to_wall`` is the offset from the row's clock to the wall clock."""
    paused_until, last_place = row.paused_until + to_wall, max(row.places) + to_wall
    return LimitRecord(
        name=row.name,
        per_second=1 / row.interval if row.interval else None,
        burst=row.burst,
        free_at=utc(max(now, free_at(row) + to_wall, last_place)),
        paused_until=utc(paused_until) if paused_until > now else None,
        queue_until=utc(last_place) if last_place > now else None,
    )


async def tidy_limits(engine: Engine) -> None:
    """Reassign the slots of idle rate limits that have queued runs, and delete unused rate limits."""
    store = engine.store
    for limit in await engine.read(store.limits()):
        now = store.clock.monotonic() if limit.clock == store.clock.identity else store.clock.wall()
        if is_idle(limit, now):
            await engine.commit(c.DealPlaces(limit.name))
        elif last_use(limit) < now - _UNUSED_FOR:
            await engine.commit(c.ForgetLimit(limit.name, _UNUSED_FOR))
