"""A run goes on because somebody approved, sent or resolved something: its trace leads there."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any

import pytest
from support.allowed_warnings import allows
from support.bare_store import store
from support.on_each_store import asked, reached
from support.telemetry_seen import Seen, attributes, events

from effectlog import (
    EffectLog,
    EffectRejected,
    NotApplied,
    Retry,
    RunFailed,
    durable_task,
    effect,
    signal,
    telemetry,
)

pytestmark = allows("no-key")

__all__ = ["store"]

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import ReadableSpan


@effect(key="wire:{order}", name="decided.wire", approval="Wire {order}?")
def wire(order: str) -> str:
    return order


@signal(key="delivered:{order}")
async def delivered(order: str) -> str: ...


@durable_task(name="decided.order")
async def ordered(order: str) -> str:
    wire(order)
    return await delivered(order)


def links(seen: Seen, span: ReadableSpan) -> list[tuple[str, str | None]]:
    return [link for link in seen.links(span) if link[0] not in ("enqueue", "attempt")]


async def test_the_attempt_that_goes_on_leads_to_who_let_it(store: str, seen: Seen) -> None:
    async with EffectLog(store) as log, log.worker():
        run = await log.enqueue(ordered, "1")
        await asked(run)
        with seen.tracer.start_as_current_span("desk"):
            await log.approve(run.id, "wire:1", by="ann")
        await reached(run, "waiting")
        with seen.tracer.start_as_current_span("webhook"):
            await run.send(delivered.key("1"), "at noon", by="courier")
        assert await run.result(timeout=20) == "at noon"

    held, approved, received = seen.named("attempt decided.order")
    assert [dict(event.attributes or {}) for event in held.events] == [
        {"effectlog.reason": "it waits for an approval", "effectlog.effect.key": "wire:1"}
    ]
    assert events(approved) == ["approved", "waits"]
    assert links(seen, approved) == [("approved", "approve decided.wire")]
    assert events(received) == ["waited", "received", "replayed"]
    assert links(seen, received) == [("received", "send")]

    approval, sent = seen.one("approve decided.wire"), seen.one("send")
    assert (seen.parent_of(approval), seen.parent_of(sent)) == ("desk", "webhook")
    assert seen.links(approval) == [
        ("enqueue", "enqueue decided.order"),
        ("attempt", "attempt decided.order"),
    ]
    assert attributes(approval, "run.id", "outcome", "effect.key") == [run.id, "approved", "wire:1"]
    assert attributes(sent, "run.id", "wait.key") == [run.id, "delivered:1"]
    decided_at = approved.events[0].timestamp
    assert (held.end_time or 0) / 1e9 - 0.1 <= decided_at / 1e9 <= (approved.start_time or 0) / 1e9 + 0.1
    told = json.dumps([json.loads(span.to_json()) for span in seen.spans])
    assert "ann" not in told
    assert "courier" not in told


async def test_a_rejection_is_an_event_and_names_who_it_was_if_asked_to(store: str, seen: Seen) -> None:
    telemetry.configure()  # Nobody has traced the run so far.
    async with EffectLog(store) as log, log.worker():
        run = await log.enqueue(ordered, "2")
        await asked(run)
        telemetry.configure(decided_by=True, effect_keys=False, tracer_provider=seen.tracer_provider)
        await log.reject(run.id, "wire:2", by="ann")
        with pytest.raises(RunFailed, match=EffectRejected.__name__):
            await run.result(timeout=20)

    after = seen.one("attempt decided.order")
    assert events(after) == ["rejected", "exception"]
    assert dict(after.events[0].attributes or {}) == {"effectlog.decided_by": "ann"}
    assert links(seen, after) == [("rejected", "reject decided.wire")]
    assert attributes(seen.one("reject decided.wire"), "decided_by", "outcome", "effect.key") == [
        "ann",
        "rejected",
        None,
    ]


async def test_a_resolution_is_told_once(store: str, seen: Seen) -> None:
    sent: list[int] = []

    @effect(key="once", name="decided.once", in_doubt="hold")
    def once() -> None:
        sent.append(1)
        if len(sent) == 1:
            raise TimeoutError("no answer")

    @effect(key="breaks", name="decided.breaks")
    def breaks() -> None:
        sent.append(2)
        if len(sent) == 3:
            raise ConnectionError("not now")

    @durable_task(name="decided.resolved", retry=Retry(delay=0.01))
    def resolved() -> None:
        once()
        breaks()

    async with EffectLog(store) as log, log.worker():
        run = await log.enqueue(resolved)
        await reached(run, "held")
        await log.resolve(run.id, "once", NotApplied(), by="ann")
        await asyncio.wait_for(run.result(), 30)

    _, second, third = seen.named("attempt decided.resolved")
    assert events(second) == ["resolved", "exception"]
    assert attributes_of(second.events[0])["effectlog.outcome"] == "NotApplied"
    assert links(seen, second) == [("resolved", "resolve decided.once")]
    assert events(third) == ["replayed", "resent"]
    assert links(seen, third) == []


def attributes_of(event: Any) -> dict[str, Any]:
    return dict(event.attributes or {})
