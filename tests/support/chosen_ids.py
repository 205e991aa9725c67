"""Orders with chosen run ids, so that an order's number can be the end of another run's id."""

from __future__ import annotations

from uuid import uuid7

from effectlog import EffectLog
from effectlog.store import commands as c
from effectlog.store.rows import NewRun


async def orders(log: EffectLog, *keys: str, id_ends: str = "ffffffff") -> list[str]:
    """Create a pending run for each key, the first as the oldest, and return their ids."""
    ids = [str(uuid7())[: -len(id_ends)] + id_ends for _ in keys]
    made = [
        c.CreateRuns((NewRun(one, "shop.sell", b"{}"),), "task:shop.sell", key)
        for one, key in zip(ids, keys, strict=True)
    ]
    engine = log.run_service.engine
    await engine.read(engine.store.apply(made))
    return ids


async def erased(log: EffectLog, key: str) -> str:
    (run_id,) = await orders(log, key)
    await log.run_service.cancel(run_id)
    assert (await log.erase([run_id])).erased == (run_id,)
    return run_id
