"""Danger: a patient run doesn't finish after an outage, or floods the provider with copies."""

from __future__ import annotations

import pytest
from support.down_provider import Provider
from support.moved_time import HOUR, MINUTE

from effectlog import Applied, Destination, NotApplied, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT, http_status
from effectlog.destinations import IDEMPOTENT

LENGTHS = {"1min": MINUTE, "10min": 10 * MINUTE, "2h": 2 * HOUR, "20h": 20 * HOUR}
KINDS = ("key", "idempotent", "look-up", "resend", "hold", "limited-resend", "limited-hold")
LIMITED = NOT_SENT, http_status(429)
STEP = 10
SOON = 5.5 * MINUTE + 3 * STEP
"""The longest pause with its jitter, and the test's steps of the clock."""


def task_for(provider: Provider):
    def find() -> Applied | NotApplied:
        return Applied(1) if provider.call("GET", "look-up") else NotApplied()

    def declared(kind: str, method: str = "POST", **options):
        @effect(key=kind, name=kind, **{"not_applied": NOT_SENT} | options)
        def send() -> int:
            return provider.call(method, kind, operation_id() if kind == "key" else None)

        return send

    effects = {
        "key": declared("key", destination=Destination("bank", retention=24 * HOUR)),
        "idempotent": declared("idempotent", "PUT", destination=IDEMPOTENT),
        "look-up": declared("look-up", in_doubt=find),
        "resend": declared("resend", in_doubt="resend"),
        "hold": declared("hold", in_doubt="hold"),
        "limited-resend": declared("limited-resend", in_doubt="resend", not_applied=LIMITED),
        "limited-hold": declared("limited-hold", in_doubt="hold", not_applied=LIMITED),
    }

    @durable_task(name="job", retry="patient")
    def job(kind: str) -> int:
        return effects[kind]()

    return job


def expected(kind: str, outage: str, length: int) -> tuple[str, int]:
    """Return the run's end, and how often the provider has applied the effect."""
    if outage == "refused" or kind not in ("resend", "hold"):
        return "succeeded", 1
    if kind == "hold":
        return "held", int(outage == "timeouts")
    copies = 3 if length < 2 * MINUTE else 4
    state = "succeeded" if length < HOUR else "held"
    return state, copies if outage == "timeouts" else int(state == "succeeded")


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-*-1min", "sqlite-timeouts-2h", "sqlite-503-2h", "postgres-429-10min")
@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("outage", ["refused", "429", "503", "timeouts"])
async def test_each_kind_of_effect_ends_as_its_rule_says(log, clock, provider, outage, length):
    job, seconds = task_for(provider), LENGTHS[length]
    provider.go_down(outage, seconds)
    runs = {kind: await log.enqueue(job, kind) for kind in KINDS}
    async with log.worker():
        await clock.work(log, step=STEP)
    for kind, run in runs.items():
        record, requests = await run.record(), provider.requests[kind]
        late = record.finished_at.timestamp() - provider.up_at if record.finished_at else 0.0
        counts = f"{len(requests)} arrived, {provider.applied[kind]} applied"
        print(f"{outage} {length} {kind}: {record.state}, {counts}, {late / 60:.1f} min late")
        rule = kind if outage == "429" else kind.removeprefix("limited-")
        assert (record.state, provider.applied[kind]) == expected(rule, outage, seconds), kind
        if outage == "refused":
            assert len(requests) == 1, kind
        elif rule == "resend":
            waits = [at - requests[0] for at in requests[1:]]
            assert len(waits) == (2 if seconds < 2 * MINUTE else 3)
            for wait, due in zip(waits, (0, 2 * MINUTE, HOUR), strict=False):
                assert due - 1 <= wait <= due + min(due + 3 * STEP, SOON)
            continue
        elif rule in ("hold", "look-up"):
            assert len(requests) == 1 + (kind == "look-up" and outage.isdigit()), kind
        assert late <= SOON, kind
