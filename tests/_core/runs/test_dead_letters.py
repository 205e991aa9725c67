"""Danger: an outage left dead letters among those of other causes, and retrying them retries the others
too."""

from __future__ import annotations

import re

import pytest
from support.bare_store import log, store

from effectlog import EffectLog, Retry, RunFailed, durable_task
from effectlog._core.runs.records import folded
from effectlog._core.runs.run import Run
from effectlog.store.protocol import RunFilter, SumsUpRuns

__all__ = ["log", "store"]


class GatewayError(Exception):
    pass


@durable_task(name="alike.pay", retry=Retry(max_attempts=1))
async def pay(why: str) -> None:
    raise GatewayError(why)


async def _failed(run: Run[None]) -> None:
    with pytest.raises(RunFailed):
        await run.result(timeout=20)


WITH_A_STATUS = """\
HTTP {} from the gateway for order 7|HTTP/1.1 {}|http{}|Error code: {} - no|status={}|status_code={}.|{}
{{"statusCode": {}}}|{}, message=''|An error occurred ({}) when calling|({}, b'no')|gateway answered {}
order 7: {} from pay-7|the bank responded with {} for order 7|got {} from the bank|HTTPError: {}
gateway: {} (order 7)|POST /charges/7 -> {}|charge 7 got {}|the bank rejected 7 with {}"""
WITHOUT_A_STATUS = """\
order {} failed|order {} from the shop|order #{}|order A-{}: no|amount: {}|{} cents are missing|{}.50 is due
returned {} items|returned {} EUR|order_id: {}|zip code {}11|barcode {}|code {}-A|/orders/{}"""
WITH_A_STATUS, WITHOUT_A_STATUS = (re.split(r"[|\n]", texts) for texts in (WITH_A_STATUS, WITHOUT_A_STATUS))


@pytest.mark.parametrize(
    ("first", "second", "alike"),
    [
        ("order A-42: 502 from pay-7", "order B-7:  502 from pay-9", True),
        ("timeout after 30.5 s", "timeout after 8 s", True),
        *((text.format(503), text.format(401), False) for text in WITH_A_STATUS),
        *((text.format(503), text.format(401), True) for text in WITHOUT_A_STATUS),
        ("HTTP 503 for order 401", "HTTP  503 for order 7", True),
        ("card declined", "card expired", False),
        ("", "", True),
    ],
)
def test_messages_are_alike_but_for_numbers_and_ids(first: str, second: str, alike: bool) -> None:
    assert (folded(first) == folded(second)) is alike


async def test_only_those_that_say_the_same_are_retried(log: EffectLog) -> None:
    whys = [(f"order A-{number}: gateway answered 502",) for number in range(7)]
    runs = await log.enqueue_many(
        pay, [*whys, ("card of order A-1 declined",), ("order A-8: gateway answered 401",)]
    )
    async with log.worker():
        for run in runs:
            await _failed(run)
    found = await log.list_runs(error=GatewayError, message="order B-9: gateway answered 502", limit=5)
    assert len(found) == 5
    retried = await log.retry_runs(error="GatewayError", message="order X-1: gateway answered 502")
    assert sorted(retried) == sorted(run.id for run in runs[:7])
    assert [(await run.record()).state for run in runs[6:]] == ["pending", "failed", "failed"]


async def test_failures_and_counts_are_summed_up_without_reading_each_run(log: EffectLog) -> None:
    runs = await log.enqueue_many(pay, [(f"no {number}",) for number in range(5)])
    async with log.worker():
        for run in runs:
            await _failed(run)
    await log.enqueue(pay, "later")
    store = log.run_service.engine.store
    assert isinstance(store, SumsUpRuns)
    read = log.run_service.engine.read
    assert [await read(store.count(RunFilter(task="alike.pay", limit=most))) for most in (3, 100)] == [3, 6]
    failures = await read(store.failures(3))
    assert [row.id for row in failures] == [run.id for run in reversed(runs)][:3]
    assert failures[0].error_message == "no 4"
