"""Convert the stored rate limits of destinations to public records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.clock import utc
from effectlog.model import LimitRecord
from effectlog.store.rules.rate_limits import free_at

if TYPE_CHECKING:
    from effectlog.runs.service import RunService
    from effectlog.store.rows import LimitRow


async def list_limits(log: RunService) -> list[LimitRecord]:
    store = log.engine.store
    rows = await log.engine.read(store.limits())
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
