"""Danger: a store without an optional read gives other numbers, or an empty list of doubts."""

from __future__ import annotations

from contextlib import suppress

import pytest
from support.own_log import log

from effectlog import ConfigurationError, Retry, RunFailed, RunState, current_log, durable_task
from effectlog._core.runs.situations import steps_of
from effectlog.store.optional_reads import OptionalReads
from effectlog.store.protocol import RunFilter, Store

__all__ = ["log"]


class Minimal:
    """Offers the required methods of a store, and the named ones."""

    def __init__(self, store, *extra):
        required = [name for name in vars(Store) if not name.startswith("_")]
        vars(self).update({name: getattr(store, name) for name in (*required, *extra)})


@durable_task(name="optional_reads.fails", retry=Retry(max_attempts=1))
async def fails() -> None:
    raise ValueError("no")


async def test_a_built_in_store_uses_no_fallback(log):
    fallbacks = {name for name in vars(OptionalReads) if not name.startswith("_")}
    assert log.run_service.engine.reads.native == fallbacks


async def test_fallbacks_return_what_the_stores_own_reads_do(log):
    with pytest.raises(RunFailed):
        await log.run(fails)
    run, engine = await log.enqueue(fails), log.run_service.engine

    async def read(reads):
        failed = await reads.count(RunFilter(RunState.FAILED))
        return failed, await reads.failures(5), await reads.get_many([run.id, "unknown"])

    own = await engine.read(read(engine.reads))
    assert all(own)
    assert await engine.read(read(OptionalReads(Minimal(engine.store)))) == own


@durable_task(name="optional_reads.goes_on")
async def goes_on() -> str:
    child = await current_log().enqueue(fails.with_options(idempotency_key="child"))
    with suppress(RunFailed):
        await child.result()
    await current_log().enqueue(fails.with_options(idempotency_key="fallback"))
    return child.id


async def test_fallbacks_give_a_failed_child_the_same_next_step(log, monkeypatch):
    async with log.worker():
        child = await log.run(goes_on)
    own, engine = await steps_of(log.run_service, [child]), log.run_service.engine
    assert "has gone on without it" in own[child].words
    monkeypatch.setattr(engine, "reads", OptionalReads(Minimal(engine.store)))
    assert await steps_of(log.run_service, [child]) == own


async def test_half_a_capability_is_not_used(log):
    assert OptionalReads(Minimal(log.run_service.engine.store, "count", "keys_like")).native == {"keys_like"}


async def test_a_store_that_cannot_list_doubts_does_not_claim_to_have_none(log):
    with pytest.raises(ConfigurationError, match="can't list its doubts"):
        await OptionalReads(Minimal(log.run_service.engine.store)).unsettled(1)
