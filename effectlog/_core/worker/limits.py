"""Lists, pauses and maintains the stored rate limits."""

from __future__ import annotations

from effectlog._base.contract import Destination
from effectlog._base.model import LimitRecord
from effectlog._base.validation import check_name, is_name
from effectlog._core.decorators.registry import declared_effects
from effectlog._core.effects.limits.slots import to_wall
from effectlog._core.engine.engine import Engine
from effectlog.clock import utc
from effectlog.errors import ConfigurationError
from effectlog.store import commands as c
from effectlog.store.optional_reads import can_pause, check_pauses
from effectlog.store.rows import LimitRow
from effectlog.store.rules.rate_limits import LONGEST_PAUSE, free_at, is_down, is_idle, is_unused, last_use

_UNUSED_FOR = 86_400.0
"""Seconds after its last use at which a rate limit is deleted."""
_EXTEND_AFTER = 60.0
"""Seconds after which a worker extends an operator's pause, whose stored end is at most an hour away."""


async def list_limits(engine: Engine, *, unused: bool = False) -> list[LimitRecord]:
    store = engine.store
    rows = await engine.read(store.limits())
    now = store.clock.wall()
    return [_record(row, now, to_wall(row, store.clock)) for row in rows if unused or not is_unused(row)]


def _record(row: LimitRow, now: float, offset: float) -> LimitRecord:
    """Build a rate limit's record. ``offset`` leads from the row's clock to the wall clock."""
    paused_until, last_place = row.paused_until + offset, max(row.places) + offset
    down_since = row.down_since if is_down(row, now - offset) else None
    return LimitRecord(
        name=row.name,
        per_second=1 / row.interval if row.interval else None,
        burst=row.burst,
        free_at=utc(max(now, free_at(row) + offset, last_place)),
        paused_until=utc(paused_until) if paused_until > now else None,
        queue_until=utc(last_place) if last_place > now else None,
        paused_by=row.paused_by,
        down_since=None if down_since is None else utc(down_since + offset),
    )


def _declared() -> dict[str, c.KeepLimit]:
    """Return the commands that store the destinations of this process's effects, by name."""
    contracts = [spec.destination for spec in declared_effects() if spec.destination is not None]
    watched = {one.limit_name for one in contracts if one.pause_after is not None}
    return {one.limit_name: c.KeepLimit(one.limit_name, one.limit_name not in watched) for one in contracts}


async def pause_destination(engine: Engine, destination: Destination | str, by: str) -> None:
    if not is_name(by):
        raise ConfigurationError("pause_destination needs by=: the operator's name is stored with the pause")
    check_name("pause_destination(by=)", by)
    await engine.commit(c.PauseLimit(await _known_name(engine, destination, "pause"), by))


async def resume_destination(engine: Engine, destination: Destination | str) -> None:
    name = await _known_name(engine, destination, "resume")
    await engine.commit(c.PauseLimit(name, None), c.DealPlaces(name, resumed=True))


async def _known_name(engine: Engine, destination: Destination | str, verb: str) -> str:
    """Return the rate limit's name. Refuse an unknown one: a mistyped stop must not look like a success."""
    name = destination.limit_name if isinstance(destination, Destination) else destination
    check_name("a destination's name", name)
    check_pauses(engine.store, f"{verb}_destination", name)
    known = _declared().keys() | {row.name for row in await engine.read(engine.store.limits())}
    if name not in known:
        raise ConfigurationError(
            f"nothing was {verb}d, because no destination is named {name!r}; known destinations: "
            f"{', '.join(map(repr, sorted(known))) or 'none'}. For one that no worker has stored yet, "
            "import the module of its effects (--module)"
        )
    return name


async def tidy_limits(engine: Engine) -> None:
    """Extend operators' pauses, reassign idle slots, delete unused rate limits, and store declared ones."""
    store = engine.store
    missing = _declared() if can_pause(store) else {}
    for limit in await engine.read(store.limits()):
        now = store.clock.monotonic() if limit.clock == store.clock.identity else store.clock.wall()
        is_stale = last_use(limit) < now - _UNUSED_FOR  # Also after a reboot.
        runs_out = limit.paused_by is not None and limit.paused_until < now + LONGEST_PAUSE - _EXTEND_AFTER
        if runs_out or (is_stale and limit.stopped):
            await engine.commit(c.KeepLimit(limit.name))
        elif is_idle(limit, now):
            await engine.commit(c.DealPlaces(limit.name))
        elif is_stale:
            await engine.commit(c.ForgetLimit(limit.name, _UNUSED_FOR))
            continue
        missing.pop(limit.name, None)
    if missing:
        await engine.commit(*missing.values())
