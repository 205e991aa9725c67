"""Danger: a destination is down or paused, and runs still send to it; or it is back, and they still wait."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.dict_store import DictStore
from support.new_store import new_store
from support.on_each_store import reached
from support.polling import eventually
from support.side_by_side import until

from effectlog import (
    ConfigurationError,
    Destination,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    durable_task,
    effect,
)
from effectlog._core.effects.limits import outages, slots
from effectlog._core.worker.limits import tidy_limits
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

pytestmark = allows("no-key")

BANK = Destination("bank with outages", pause_after=3)
ONCE = Retry(max_attempts=1)
sent: list[Any] = []
errors: dict[Any, Exception] = {}
gates: dict[Any, asyncio.Event] = {}


class StatusError(Exception):
    def __init__(self, status: int) -> None:
        self.status_code = status


class DeclinedError(StatusError):
    pass


@pytest.fixture
async def log(tmp_path: Path, movable_clock: MovableClock) -> Any:
    for state in (sent, errors, gates):
        state.clear()
    async with EffectLog(SqliteStore(new_store(tmp_path), clock=movable_clock), lease=1e6) as log:
        yield log


async def request(who: Any) -> None:
    sent.append(who)
    if who in gates:
        await gates[who].wait()
    if error := errors.get(who, errors.get("all")):
        raise error


@effect(
    key="{who}", destination=BANK, in_doubt="hold", final=DeclinedError, not_applied=ConnectionRefusedError
)
async def pay(who: int) -> None:
    await request(who)


@durable_task(retry=ONCE)
async def payout(who: int) -> None:
    await pay(who)


async def bank(log: EffectLog) -> Any:
    return next(limit for limit in await log.list_limits() if limit.name == BANK.name)


async def states_become(log: EffectLog, clock: MovableClock | None = None, **wanted: int) -> None:
    """Wait for these counts. Slots are a millisecond apart, so a clock is moved, by a second at most."""
    for step in range(3000):
        if (found := Counter(run.state.value for run in await log.list_runs())) == wanted:
            return
        if clock and step % 3 == 0:
            clock.advance(0.001)
        await asyncio.sleep(0.01)
    assert found == wanted


DOWN = TimeoutError()


@pytest.mark.parametrize(
    ("outcomes", "paused"),
    [
        ([DOWN, ConnectionRefusedError(), StatusError(502)], True),
        ([DOWN, DOWN], False),
        ([DOWN, DOWN, None, DOWN, DOWN], False),
        ([DOWN, DOWN, StatusError(404), DOWN], False),
        ([DOWN, DOWN, DeclinedError(500), DOWN], False),
        ([DOWN, DOWN, KeyError()], False),
        ([DOWN, DOWN, KeyError(), DOWN], True),
    ],
)
async def test_only_runs_in_a_row_without_an_answer_pause(
    log: EffectLog, outcomes: Any, paused: bool
) -> None:
    errors.update(enumerate(outcomes))
    await tidy_limits(log.run_service.engine)
    async with log.worker(tasks=[payout]):
        for who in range(len(outcomes)):
            await reached(await log.enqueue(payout, who), "succeeded", "failed", "held")
    assert ((await bank(log)).down_since is not None) is paused


@durable_task(retry=ONCE)
async def pays_many(first: int) -> None:
    await asyncio.gather(*(pay(first + who) for who in range(4)))


async def test_one_run_cannot_pause_all_others(log: EffectLog) -> None:
    errors["all"] = ConnectionRefusedError()
    await tidy_limits(log.run_service.engine)
    with pytest.raises(RunFailed):
        await log.run(pays_many, 0)
    assert (len(sent), (await bank(log)).down_since) == (4, None)


async def test_one_probe_goes_after_each_pause_and_its_answer_wakes_all(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    errors["all"] = DOWN
    await log.enqueue_many(payout, [(who,) for who in range(30)])
    async with log.worker(tasks=[payout], concurrency=1):
        for probes, pause in enumerate([5, 5, 5, 7.5, 11.25]):
            await states_become(log, held=3 + probes, waiting=27 - probes)
            assert (await bank(log)).paused_until.timestamp() == pytest.approx(
                movable_clock.wall() + pause, abs=0.01
            )
            if probes == 4:
                errors.clear()
            movable_clock.advance(pause)
        await states_become(log, movable_clock, held=7, succeeded=23)
    assert sorted(sent) == list(range(30))
    assert (await bank(log)).down_since is None


async def test_a_slot_that_a_failure_frees_adds_no_doubt(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "_HOLD_BACK", 60.0)
    errors["all"] = DOWN
    gates.update({who: asyncio.Event() for who in range(4)})
    await log.enqueue_many(payout, [(who,) for who in range(8)])
    async with log.worker(tasks=[payout], concurrency=4):
        await until(lambda: len(sent) == 4)
        for who in range(2):
            gates[who].set()
            await states_become(log, held=who + 1, running=4, pending=3 - who)
        gates[2].set()
        gates[3].set()
        await states_become(log, held=4, waiting=4)


async def find(who: int) -> NotApplied:
    await request("look-up")
    return NotApplied()


@effect(key="{who}", destination=BANK.replace(settle=0), in_doubt=find)
async def transfer(who: int) -> None:
    await request(who)


@durable_task(retry=Retry(max_attempts=2))
async def transfers(who: int) -> None:
    await transfer(who)


async def test_the_answer_to_a_look_up_ends_the_pause(log: EffectLog, movable_clock: MovableClock) -> None:
    errors["all"] = DOWN
    runs = await log.enqueue_many(transfers, [(who,) for who in range(3)])
    async with log.worker(tasks=[transfers]):
        await until(lambda: len(sent) == 3)
        await states_become(log, pending=3)
        movable_clock.advance(2)
        await states_become(log, waiting=3)
        assert "look-up" not in sent
        errors.clear()
        movable_clock.advance(3)
        await states_become(log, movable_clock, succeeded=len(runs))
    assert sent[3] == "look-up"


@effect(key="{who}", destination=BANK.replace(on_repeat="ignores", settle=0), in_doubt="resend")
async def notify(who: int) -> None:
    await request(who)


@durable_task
async def notifies(who: int) -> None:
    await notify(who)


async def test_a_failed_probe_goes_to_the_end_of_the_queue(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    errors["all"] = DOWN
    await log.enqueue_many(notifies, [(who,) for who in range(3)])
    async with log.worker(tasks=[notifies]):
        await until(lambda: len(sent) == 3)
        await states_become(log, pending=3)
        movable_clock.advance(2)
        await states_become(log, waiting=3)
        await log.enqueue_many(notifies, [(who,) for who in range(3, 23)])
        await states_become(log, waiting=23)
        movable_clock.advance(3)
        await until(lambda: len(sent) == 4)
        await states_become(log, waiting=22, pending=1)
        (probe,) = await log.list_runs(state="pending")
        movable_clock.advance(3)
        record = await reached(await log.get_run(probe.id), "waiting")
    assert record.due_at.timestamp() - movable_clock.wall() > 15


async def test_a_success_does_not_end_an_operators_pause(log: EffectLog, movable_clock: MovableClock) -> None:
    errors.update(dict.fromkeys((1, 2, 3), DOWN))
    gates[0] = asyncio.Event()
    async with log.worker(tasks=[payout]):
        await log.enqueue_many(payout, [(who,) for who in range(4)])
        await states_become(log, running=1, held=3)
        await log.pause_destination(BANK, by="ann")
        gates[0].set()
        await states_become(log, succeeded=1, held=3)
        movable_clock.advance(7200)
        await reached(await log.enqueue(payout, 4), "waiting")
    assert (len(sent), (await bank(log)).paused_by) == (4, "ann")


async def test_an_operators_pause_outlasts_a_reboot_and_days(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    await log.pause_destination(BANK.name, by="ann")
    for who, event in enumerate([lambda: movable_clock.advance(3 * 86_400), movable_clock.reboot]):
        async with log.worker(tasks=[payout]):
            await reached(await log.enqueue(payout, who), "waiting")
        event()
        await tidy_limits(log.run_service.engine)
        ahead = (await bank(log)).paused_until.timestamp() - movable_clock.wall()
        assert ahead == pytest.approx(3600), "listings show this time"
    assert sent == []
    await log.resume_destination(BANK)
    async with log.worker(tasks=[payout]):
        await states_become(log, movable_clock, succeeded=2)


async def test_a_reboot_in_an_outage_leaves_no_run_parked(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    errors["all"] = DOWN
    await log.enqueue_many(payout, [(who,) for who in range(6)])
    async with log.worker(tasks=[payout], concurrency=1):
        await states_become(log, held=3, waiting=3)
    movable_clock.reboot()
    await tidy_limits(log.run_service.engine)
    movable_clock.advance(4.5)  # Only the first slot has come.
    errors.clear()
    async with log.worker(tasks=[payout]):
        await states_become(log, movable_clock, held=3, succeeded=3)


async def test_concurrent_calls_free_their_slot_during_a_pause(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    await log.pause_destination(BANK, by="ann")
    await log.enqueue_many(pays_many, [(0,), (4,)])
    async with log.worker(tasks=[pays_many], concurrency=1):
        await states_become(log, waiting=2)
        await log.resume_destination(BANK)
        await states_become(log, movable_clock, succeeded=2)
    assert sorted(sent) == list(range(8))


@effect(key="other", in_doubt="hold")
async def elsewhere() -> None:
    await request("elsewhere")


@durable_task(retry=ONCE)
async def pays_beside() -> None:
    await asyncio.gather(elsewhere(), pay(0))


async def test_a_call_that_cannot_park_notices_the_resume(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "_CHECK_STOP", 0.05)
    gates["elsewhere"] = asyncio.Event()
    await log.pause_destination(BANK, by="ann")
    async with log.worker(tasks=[pays_beside]), asyncio.timeout(30):
        run = await log.enqueue(pays_beside)
        await eventually(lambda: bank(log), lambda limit: limit.queue_until is not None)
        await log.resume_destination(BANK)
        await until(lambda: 0 in sent)
        gates["elsewhere"].set()
        assert len((await reached(run, "succeeded")).attempts) == 1


@effect(key="mail", destination=Destination("only declared"))
def mail() -> None: ...


async def test_a_declared_destination_is_stored_and_stays(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    for _ in range(2):
        await tidy_limits(log.run_service.engine)
        assert "only declared" in {limit.name for limit in await log.list_limits(unused=True)}
        assert "only declared" not in {limit.name for limit in await log.list_limits()}
        movable_clock.advance(2 * 86_400)


@pytest.mark.parametrize("runs", [1, 0, -2, True, 2.0, "5"])
def test_a_count_that_one_run_could_reach_is_refused(runs: Any) -> None:
    with pytest.raises(ConfigurationError, match="pause_after must be a number of runs from 2 up"):
        Destination("bank", pause_after=runs)


def test_the_option_is_not_stored_with_effects() -> None:
    assert BANK.to_json() == BANK.replace(pause_after=None).to_json()


@pytest.mark.usefixtures("log")
async def test_a_store_without_pauses_refuses_them_by_name() -> None:
    store = DictStore([])
    store.pauses_destinations = False
    async with EffectLog(store) as log:
        with pytest.raises(ConfigurationError, match="pause_destination is refused"):
            await log.pause_destination(BANK, by="ann")
        with pytest.raises(RunFailed, match="pause_after= is refused"):
            await log.run(payout, 0)
        await tidy_limits(log.run_service.engine)
        assert (sent, await log.list_limits(unused=True)) == ([], [])


@effect(key="{who}", destination=BANK, not_applied=ConnectionRefusedError, retry=Retry(max_attempts=1))
async def pay_with_retry(who: int) -> None:
    await request(who)


@durable_task(retry=ONCE)
async def payout_with_retry(who: int) -> None:
    await pay_with_retry(who)


@durable_task(retry=ONCE)
async def wraps_the_error(who: int) -> None:
    try:
        await pay(who)
    except OSError as error:
        raise RuntimeError("no payout") from error


async def probe(log: EffectLog, clock: MovableClock, seconds: float = 0.0) -> None:
    """Move the clock until the next request has gone out, and the run has parked again or ended."""
    await until_parked(log)
    before = len(sent)
    clock.advance(seconds or (await bank(log)).paused_until.timestamp() - clock.wall() + 1)
    await until(lambda: len(sent) > before)


async def until_parked(log: EffectLog) -> None:
    await states_become(log, failed=3, waiting=1)


@pytest.mark.parametrize("task", [payout, payout_with_retry, wraps_the_error])
async def test_a_probe_that_was_not_applied_uses_no_attempt(
    log: EffectLog, movable_clock: MovableClock, task: Any
) -> None:
    errors["all"] = ConnectionRefusedError()
    *_, last = await log.enqueue_many(task, [(who,) for who in range(4)])
    async with log.worker(tasks=[task], concurrency=1):
        for _ in range(3):
            parks = len((await reached(last, "waiting")).attempts)
            await probe(log, movable_clock)
            await eventually(
                lambda: reached(last, "waiting", "failed"),
                lambda record, parks=parks: len(record.attempts) != parks,
            )
        errors.clear()
        await probe(log, movable_clock)
        await last.result(10)
    assert sent == [0, 1, 2, 3, 3, 3, 3]


async def test_probes_are_free_for_as_long_as_slow_downs(
    log: EffectLog, movable_clock: MovableClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "HONOURED_FOR", 60.0)
    errors["all"] = ConnectionRefusedError()
    *_, last = await log.enqueue_many(payout, [(who,) for who in range(4)])
    async with log.worker(tasks=[payout], concurrency=1):
        for _ in range(2):
            await probe(log, movable_clock, 61)
        await reached(last, "failed")
    assert sent == [0, 1, 2, 3, 3]


@durable_task(key="{who}", retry="caller")
async def payout_for_a_caller(who: int) -> None:
    await pay(who)


async def test_a_caller_that_retries_hears_of_its_failed_probe(
    log: EffectLog, movable_clock: MovableClock
) -> None:
    errors["all"] = ConnectionRefusedError()
    for who in range(4):
        if who == 3:
            assert (await bank(log)).down_since is not None
            movable_clock.advance(6)
        with pytest.raises(ConnectionRefusedError):
            await payout_for_a_caller(who)
    assert sent == [0, 1, 2, 3]
