"""A destination whose name needs quoting everywhere, and a run that waits for it."""

from __future__ import annotations

from effectlog import Destination, EffectLog, Rate, durable_task, effect
from effectlog.store import commands as c
from support.polling import eventually

NAME = "../Ann's <b>bank/é?a=1#%2F (live)"
BANK = Destination("paused bank", rate=Rate(100, per=1, name=NAME))


@effect(key="pay", destination=BANK, in_doubt="hold")
async def pay() -> str:
    return "paid"


@durable_task(name="paused.pays")
async def pays() -> str:
    return await pay()


async def parked(log: EffectLog) -> str:
    """Return the id of a run that a worker has parked, while the bank is paused."""
    run = await log.enqueue(pays)
    async with log.worker(tasks=[pays]):
        await eventually(run.record, lambda record: record.state == "waiting", timeout=30)
    return run.id


async def goes_down(log: EffectLog) -> None:
    """Replace any pause with what a worker stores when it notices an outage."""
    await log.run_service.engine.commit(c.PauseLimit(NAME, None), c.NoteOutage(NAME, down=True))
