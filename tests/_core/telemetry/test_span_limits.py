"""A span keeps 128 events and links: what matters must not fall out behind thousands of replays."""

from __future__ import annotations

import asyncio

from support.telemetry_seen import Seen, attributes, events

from effectlog import EffectLog, Retry, durable_task, effect, sleep, telemetry
from effectlog._base.model import AttemptOutcome, RunState
from effectlog._core.telemetry import spans
from effectlog.store.rows import AttemptRow, RunRow, StoredRun

MANY = 150


@effect(key="{n}", name="long.step")
def step(n: int) -> int:
    return n


async def test_replays_are_a_number_and_a_few_events(store: str, seen: Seen) -> None:
    failed: list[int] = []

    @durable_task(name="long.task", retry=Retry(delay=0.01))
    def long() -> None:
        for n in range(MANY):
            step(n)
        if not failed:
            failed.append(1)
            raise ConnectionError("not now")

    async with EffectLog(store) as log, log.worker():
        await asyncio.wait_for((await log.enqueue(long)).result(), 30)

    first, second = seen.named("attempt long.task")
    assert attributes(first, "replays") == [0]
    assert attributes(second, "replays") == [MANY]
    assert events(second) == ["replayed"] * spans.FEW
    assert seen.total("effectlog.replays") == MANY


def test_a_run_that_woke_thousands_of_times_links_to_the_last_and_the_lost() -> None:
    def attempt(number: int) -> AttemptRow:
        outcome = AttemptOutcome.EXPIRED if number % 1000 == 0 else AttemptOutcome.WAITED
        trace = f'{{"traceparent": "00-{7:032x}-{number:016x}-01"}}'
        return AttemptRow("run", number, "owner", "worker", 1.0, 2.0, outcome, trace=trace)

    attempts = [attempt(number) for number in range(1, 9622)]
    run = StoredRun(RunRow("run", "task", RunState.RUNNING, 0.0), b"", 0.0, attempts=attempts)
    linked = [link.context.span_id for link in spans.links_of(run, attempts)]
    assert linked == [*range(1000, 9001, 1000), 9621]


async def test_a_run_that_nobody_traced_goes_on_in_its_first_trace(store: str, seen: Seen) -> None:
    @durable_task(name="long.scheduled")
    async def scheduled() -> None:
        await sleep("a while", 1.05)
        step(1)

    async with EffectLog(store) as log:
        telemetry.configure()  # As a schedule's tick, it has no span to hang from.
        run = await log.enqueue(scheduled)
        telemetry.configure(tracer_provider=seen.tracer_provider)
        async with log.worker():
            await asyncio.wait_for(run.result(), 30)

    first, second = seen.named("attempt long.scheduled")
    assert first.parent is None
    assert seen.parent_of(second) == "attempt long.scheduled"
    assert second.context.trace_id == first.context.trace_id
    assert seen.links(second) == [("attempt", "attempt long.scheduled")]
