"""A worker is killed with its spans: what another process does next is in the same trace and says what was
lost."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from typing import Any

import killed_worker
import pytest
from support import APPS
from support.allowed_warnings import allows
from support.ghost import Ghost
from support.telemetry_seen import Seen, attributes, events

from effectlog import EffectLog, telemetry
from effectlog.store import commands as c

pytestmark = allows("no-key")


async def killed(store: str) -> list[dict[str, Any]]:
    """Run the worker until it is dead; the spans it got out."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        str(APPS / "killed_worker.py"),
        store,
        env=os.environ | {"DIES": "1"},
        stdout=subprocess.PIPE,
    )
    output, _ = await asyncio.wait_for(process.communicate(), 30)
    assert process.returncode == -9
    return [json.loads(line) for line in output.splitlines()]


async def test_the_next_process_goes_on_in_the_trace_of_the_killed_one(store: str, seen: Seen) -> None:
    async with EffectLog(store) as log:
        with seen.tracer.start_as_current_span("request"):
            run = await log.enqueue(killed_worker.two)
        lost = await killed(store)
        async with log.worker(name="B"):
            assert await asyncio.wait_for(run.result(), 20) == 3
            record = await run.record()

    assert [attempt.outcome for attempt in record.attempts] == ["expired", "succeeded"]
    assert seen.tree() == [
        "request INTERNAL",
        "  enqueue killed.two PRODUCER",
        "    attempt killed.two CONSUMER ERROR",
        "      effect killed.second CLIENT ERROR",
        "    attempt killed.two CONSUMER",
        "      effect killed.second CLIENT",
    ]
    (exported,) = lost
    written, second = seen.named("attempt killed.two")
    first_attempt = record.attempts[0]
    assert first_attempt.ended_at is not None
    recorded = first_attempt.started_at.timestamp(), first_attempt.ended_at.timestamp()
    assert ((written.start_time or 0) / 1e9, (written.end_time or 0) / 1e9) == pytest.approx(
        recorded, abs=1e-5
    )
    assert (written.attributes or {})["messaging.client.id"] == "A"
    assert attributes(written, "run.id", "attempt", "outcome") == [run.id, 1, "expired"]
    assert "its process died" in str(written.status.description)
    assert exported["name"] == "effect killed.first"
    assert int(exported["context"]["trace_id"], 16) == second.context.trace_id
    enqueued, earlier = second.links
    assert enqueued.context.span_id == seen.one("enqueue killed.two").context.span_id
    assert (earlier.attributes or {}) == {
        "effectlog.link": "attempt",
        "effectlog.attempt": 1,
        "effectlog.outcome": "expired",
    }
    assert earlier.context.trace_id == second.context.trace_id
    assert earlier.context.span_id == written.context.span_id, "what was exported before hangs below it"
    assert events(second) == ["expired", "replayed", "resent"]
    expired = second.events[0].attributes or {}
    assert expired["effectlog.attempt"] == 1
    assert "its process died" in str(expired["effectlog.reason"])
    in_flight, resent = seen.named("effect killed.second")
    operation = record.effects[1].operation_id
    assert attributes(in_flight, "attempt", "outcome", "operation_id") == [1, "unknown", operation]
    assert attributes(resent, "attempt", "request", "in_doubt", "outcome", "operation_id") == [
        *(2, 2, True),
        *("completed", operation),
    ]
    assert seen.total("effectlog.takeovers", reason="process dead") == 1
    assert seen.total("effectlog.attempts", outcome="expired") == 1


async def test_a_run_enqueued_without_a_span_resumes_in_the_killed_attempts_trace(
    store: str, seen: Seen
) -> None:
    async with EffectLog(store) as log:
        telemetry.configure()  # As for a schedule's tick.
        run = await log.enqueue(killed_worker.two)
        telemetry.configure(tracer_provider=seen.tracer_provider)
        (exported,) = await killed(store)
        async with log.worker(name="B"):
            assert await run.result(timeout=20) == 3

    assert seen.tree() == [
        "attempt killed.two CONSUMER ERROR",
        "  effect killed.second CLIENT ERROR",
        "  attempt killed.two CONSUMER",
        "    effect killed.second CLIENT",
    ]
    assert {f"0x{span.context.trace_id:032x}" for span in seen.spans} == {exported["context"]["trace_id"]}


async def test_an_owner_that_may_only_be_paused_keeps_its_span(store: str, seen: Seen) -> None:
    """It ends that one itself some day, so what the next worker writes is another, and leads there."""
    own = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"
    async with EffectLog(store) as log:
        run = await log.enqueue(killed_worker.two)
        ghost = await Ghost(log, run, lease=0.5).begin("killed.two", "killed.first", "first")
        trace = json.dumps({"traceparent": own})
        (noted,) = await log.run_service.engine.commit(c.NoteTrace(ghost.fence, trace))
        assert noted == c.Done()
        async with log.worker(name="B"):
            assert await run.result(timeout=20) == 3

    written, second = seen.named("attempt killed.two")
    (enqueued, lost) = written.links
    assert (enqueued.attributes or {})["effectlog.link"] == "enqueue"
    assert (lost.attributes or {})["effectlog.link"] == "lost"
    assert f"{lost.context.span_id:016x}" == "b" * 16 != f"{written.context.span_id:016x}"
    assert attributes(written, "attempt", "outcome") == [1, "expired"]
    assert (written.attributes or {})["messaging.client.id"] == "paused worker"
    assert events(second) == ["expired", "resent"]
