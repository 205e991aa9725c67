"""The manual's spans and metrics, and the docstring's attributes, are exactly what is emitted."""

from __future__ import annotations

import asyncio
import re
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from support.allowed_warnings import allows
from support.manual import read_page
from support.polling import eventually

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    durable_task,
    effect,
    sleep,
    telemetry,
)
from effectlog._core.telemetry.meters import GAUGES
from effectlog.store import commands as c

pytestmark = allows("no-key")

if TYPE_CHECKING:
    from support.telemetry_seen import Seen

Metrics = dict[str, tuple[str, bool, set[str]]]
"""For each name: the instrument, whether it measures seconds, and the attributes."""
KINDS = {"Sum": "counter", "Histogram": "histogram", "Gauge": "gauge"}

here: dict[str, Any] = {}

BANK = Destination("bank", key_field="key", retention=timedelta(days=1), settle=timedelta(0))


@effect(key="pay", destination=BANK)
def pay() -> int:
    if here.pop("breaks", False):
        raise ConnectionError("no answer")
    return 1


@effect(key="mail", in_doubt="hold")
def mail() -> int:
    raise TimeoutError("no answer")


@effect(key="ping", in_doubt="resend")
async def ping() -> None:
    here["begun"].set()
    if here.pop("waits", False):
        await here["go on"].wait()


@effect(key="asked", destination=Destination("asked", on_repeat="ignores", settle=0), in_doubt=NotApplied)
def asked() -> None:
    if here.pop("fails", False):
        raise TimeoutError("no answer")


@durable_task(name="counted.paying", retry=Retry(max_attempts=2, delay=0.01), on="counted.paid")
async def paying(order: str = "") -> None:
    pay()
    await ping()
    raise LookupError(order)


@durable_task(name="counted.mailing")
def mailing() -> None:
    mail()


@durable_task(name="counted.pinging")
async def pinging() -> None:
    await ping()


@durable_task(name="counted.asking", retry=Retry(delay=0.01))
async def asking() -> None:
    asked()
    await here["log"].enqueue(pinging.with_options(idempotency_key="p"))


@durable_task(name="counted.dozing")
async def dozing() -> None:
    await sleep("year", timedelta(days=365))


@durable_task(name="counted.napping")
async def napping() -> None:
    await sleep("nap", 1.1)


@effect(key="unbook")
async def unbook() -> None: ...


@effect(key="book", approval="Book it?", undo=unbook)
async def book() -> None: ...


@durable_task(name="counted.booking", retry=Retry(max_attempts=1))
async def booking() -> None:
    await book()
    raise LookupError("only a failed run can be undone")


def table(heading: str) -> list[list[str]]:
    """The cells of the page's table whose first column has this heading."""
    page = read_page("reference/telemetry.md")
    rows = page.split(f"\n| {heading} |")[1].partition("\n\n")[0].splitlines()[2:]
    return [[cell.strip(" `") for cell in row.strip("|").split("|")] for row in rows]


def documented(*instruments: str) -> Metrics:
    return {
        f"effectlog.{name}": (
            instrument,
            meaning.startswith("seconds"),
            {f"effectlog.{attribute}" for attribute in attributes.split(", ")},
        )
        for instrument in instruments
        for name, meaning, attributes in table(instrument)
    }


def emitted(seen: Seen) -> Metrics:
    return {
        name: (
            KINDS[metric["kind"]],
            metric["unit"] == "s",
            {key for attributes, _ in metric["points"] for key in attributes},
        )
        for name, metric in seen.metrics().items()
    }


async def everything(store: str, seen: Seen) -> None:
    """Let happen whatever is counted."""
    here.clear()
    here.update(begun=asyncio.Event(), breaks=True)
    async with EffectLog(store, lease=1.0) as log:
        here["log"] = log
        # Somebody claims a run and is never seen again.
        left = await log.enqueue(pinging)
        limits = (c.TaskLimit(("counted.pinging",)),)
        await log._engine.commit(c.Claim("ghost", "ghost", 0.05, limits, 1, run_id=left.id))
        async with log.worker():
            await asyncio.wait_for(left.result(), 20)
            (failed,) = await log.emit("counted.paid", "order", correlation_id="7")
            with pytest.raises(RunFailed):
                await asyncio.wait_for(failed.result(), 20)
            held = await log.enqueue(mailing)
            with pytest.raises(RunHeld):
                await asyncio.wait_for(held.result(), 20)
            await log.resolve(held.id, "mail", Applied(1), by="test")
            await asyncio.wait_for(held.result(), 20)
            here["fails"] = True
            await asyncio.wait_for((await log.enqueue(asking)).result(), 20)
            await asyncio.wait_for((await log.enqueue(napping)).result(), 20)
        await lose_and_release(log)
    here.clear()


async def lose_and_release(log: EffectLog) -> None:
    here["go on"] = asyncio.Event()
    here.update(waits=True, begun=asyncio.Event())
    worker = log.worker()
    await worker.__aenter__()
    lost = await log.enqueue(pinging)
    await asyncio.wait_for(here["begun"].wait(), 20)
    await lost.cancel(force=True)
    here["go on"].set()
    here["go on"] = asyncio.Event()
    here.update(waits=True, begun=asyncio.Event())
    released = await log.enqueue(pinging)
    await asyncio.wait_for(here["begun"].wait(), 20)
    await worker.release()
    async with log.worker():
        await asyncio.wait_for(released.result(), 20)


@pytest.mark.slow
async def test_every_documented_span_is_emitted_and_no_other(store: str, seen: Seen) -> None:
    await everything(store, seen)
    async with EffectLog(store) as log, log.worker():
        approved, rejected = await log.enqueue_many(booking, [(), ()])
        for run in (approved, rejected):
            with pytest.raises(RunHeld):
                await run.result(20)
        await rejected.send("news", 1, by="test")
        await log.reject(rejected.id, "book", by="test")
        await log.approve(approved.id, "book", by="test")
        with pytest.raises(RunFailed):
            await approved.result(20)
        await approved.undo(by="test")
    found = {(re.sub(" .+", " *", span.name), span.kind.name.lower()) for span in seen.spans}
    assert found == {(re.sub(" .+", " *", name), kind) for name, kind, _ in table("span")}


@pytest.mark.slow
async def test_every_documented_metric_is_emitted_and_no_other(store: str, seen: Seen) -> None:
    await everything(store, seen)
    found = emitted(seen)
    attributes = {
        *("messaging.system", "messaging.operation.name", "messaging.destination.name", "error.type"),
    }
    assert found.pop("messaging.process.duration") == ("histogram", True, attributes)
    assert found == documented("counter", "histogram")
    for name, value in {
        "attempts": 13,
        "holds": 1,
        "dead_letters": 1,
        "lease.losses": 1,
        "takeovers": 2,
        "resends": 2,
        "requests": 11,
    }.items():
        assert seen.total(f"effectlog.{name}") == value, name
    assert seen.total("effectlog.takeovers", reason="expired") == 1
    assert seen.total("effectlog.takeovers", reason="released") == 1
    assert seen.total("effectlog.attempts", outcome="expired") == 1


@pytest.mark.slow
async def test_gauges_tell_of_the_whole_store_while_it_is_open(store: str, seen: Seen) -> None:
    async with EffectLog(store) as log:
        await log.enqueue_many(pinging, [(), ()])
        async with log.worker(tasks=[mailing, dozing]):
            dozes = await log.enqueue(dozing)
            await eventually(dozes.record, lambda record: record.waiting is not None, timeout=20)
            held = await log.enqueue(mailing)
            with pytest.raises(RunHeld):
                await asyncio.wait_for(held.result(), 20)
        assert seen.total("effectlog.runs", **{"run.state": "pending"}) == 2
        assert seen.total("effectlog.runs", **{"run.state": "held"}) == 1
        assert seen.total("effectlog.runs", **{"run.state": "running"}) == 0
        assert seen.total("effectlog.runs", **{"run.state": "waiting"}) == 1
        assert seen.total("effectlog.runs.waiting", **{"wait.kind": "timer"}) == 1
        assert seen.total("effectlog.runs.waiting", **{"wait.kind": "signal"}) == 0
        assert 0 < seen.total("effectlog.doubt.oldest_age") < 20
        await log.pause_destination(BANK, by="test")
        found = emitted(seen)
        assert {name: found[name] for name in GAUGES} == documented("gauge")
    assert "effectlog.runs" not in seen.metrics()


@pytest.mark.slow
async def test_every_attribute_of_ours_is_documented_and_used(store: str, seen: Seen) -> None:
    telemetry.configure(decided_by=True, tracer_provider=seen.tracer_provider)
    await everything(store, seen)
    used = {
        key
        for span in seen.spans
        for holder in (span, *span.events, *span.links)
        for key in (holder.attributes or {})
        if key.startswith("effectlog.")
    }
    assert used == set(re.findall(r"(?m)^``(\S+)`` +(?:string|bool|int|double) ", telemetry.__doc__ or ""))
