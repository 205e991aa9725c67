"""Danger: a look-up misses a charge that the search doesn't show yet, and the card is charged again."""

import asyncio
import copy
import dataclasses
import json
import pickle

import pytest
from support.polling import eventually
from support.terminal import Terminal

from effectlog import Applied, Destination, NotApplied, Retry, durable_task, effect, operation_id
from effectlog.destinations import CHECKOUT_COM, TWILIO

BANK = Destination("bank", on_repeat="ignores")
KEYED = Destination("bank", key_field="Idempotency-Key", retention=3600)
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)


@pytest.fixture(autouse=True)
def _each_pause_parks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("effectlog._core.effects.settle_doubt.PARK_AFTER", 0.0)


def shop(clock, contract, *, lag=float("inf"), miss=None, **options):
    """Return a task whose first request gets no answer, and the times of its requests."""
    sent = []

    def find() -> Applied | NotApplied:
        return Applied("found") if clock.wall() >= sent[0] + lag else miss or NotApplied()

    @durable_task(name="lagging.pay", key="order", **options)
    @effect(key="charge", destination=contract, in_doubt=find, retry=Retry(delay=0))
    async def pay() -> str:
        operation_id()
        sent.append(clock.wall())
        if len(sent) == 1:
            raise TimeoutError("no answer")
        return "sent again"

    return pay, sent


async def finished(log, clock, task):
    async with log.worker():
        run = await log.enqueue(task)
        await clock.work(log)
        return await run.result(20)


async def test_a_search_that_lags_by_twenty_seconds_causes_no_second_charge(log, clock) -> None:
    pay, sent = shop(clock, None, lag=20)
    assert (await finished(log, clock, pay), len(sent)) == ("found", 1)


@on_sqlite
@pytest.mark.parametrize(
    ("contract", "miss", "seconds"),
    [
        pytest.param(None, None, 60, id="no contract"),
        pytest.param(TWILIO, None, 60, id="ignores keys"),
        pytest.param(BANK.replace(settle=2), None, 2, id="stated as the default"),
        pytest.param(BANK.replace(settle=300), None, 300, id="stated"),
        pytest.param(KEYED, None, 2, id="recognises the copy"),
        pytest.param(KEYED, NotApplied(new_operation=True), 60, id="the copy has a new key"),
        pytest.param(KEYED.replace(retention=1), None, 60, id="the key is forgotten"),
        pytest.param(CHECKOUT_COM, None, 60, id="a 5xx keeps no key"),
    ],
)
async def test_a_miss_counts_after_the_settle_time(log, clock, contract, miss, seconds) -> None:
    pay, sent = shop(clock, contract, miss=miss)
    assert await finished(log, clock, pay) == "sent again"
    first, second = sent
    assert seconds - 0.1 <= second - first < seconds + 30


@on_sqlite
async def test_every_copy_of_a_contract_leaves_its_settle_time_unstated(log, clock) -> None:
    stored = json.dumps(BANK.to_json())
    assert stored == json.dumps(BANK.replace(settle=2).to_json())  # As 0.7 writes and reads it.
    contract = dataclasses.replace(Destination.from_json(json.loads(stored)), account="eu")
    contract = pickle.loads(pickle.dumps(copy.deepcopy(contract.replace(retention=60))))
    pay, sent = shop(clock, contract, lag=20)
    assert (await finished(log, clock, pay), len(sent)) == ("found", 1)


@on_sqlite
@pytest.mark.parametrize("options", [{}, {"retry": "caller"}], ids=["default", "by its caller"])
async def test_a_plain_call_waits_for_the_minute_and_show_says_why(log, clock, tmp_path, options) -> None:
    pay, sent = shop(clock, None, **options)
    call = asyncio.ensure_future(pay())
    (run,) = await eventually(lambda: log.list_runs(state="waiting"))
    shown = await asyncio.to_thread(Terminal(tmp_path, clock.store).inside, "show", run.id)
    assert "a miss counts only after settle=, by default 60 s" in shown.out
    assert len(sent) == 1
    await clock.work(log)
    assert (await call, len(sent)) == ("sent again", 2)
