"""Danger: a request waits all day for a patient run, or its repeats send copies."""

from typing import Annotated

import httpx
import pytest
from fastapi import FastAPI
from support.moved_time import HOUR, MINUTE

from effectlog import durable_task, effect
from effectlog.clients.failures import NOT_SENT
from effectlog.web import IdempotencyKey, answer_errors


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize(("outage", "status", "applied"), [("refused", 200, 1), ("timeouts", 202, 4)])
async def test_a_request_gets_409_until_a_worker_has_ended_the_run(
    log, clock, provider, monkeypatch, outage, status, applied
):
    @durable_task(name="mail", retry="patient")
    @effect(key="mail", in_doubt="resend", not_applied=NOT_SENT)
    def mail() -> int:
        return provider.call("POST", "mail")

    answer_errors(app := FastAPI())

    @app.post("/")
    async def endpoint(key: Annotated[str, IdempotencyKey(scope=None)]) -> int:
        return await log.run(mail.with_options(idempotency_key=key))

    async def post() -> int:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            return (await client.post("/", headers={"Idempotency-Key": "A-1"})).status_code

    monkeypatch.setattr("effectlog._core.runs.request_deadline.LONGEST_WAIT", 0.1)
    provider.go_down(outage, 2 * HOUR)
    for _ in range(6):
        assert await post() == 409
        clock.advance(5 * MINUTE)
    async with log.worker():
        await clock.work(log)
    assert (await post(), provider.applied) == (status, {"mail": applied})
