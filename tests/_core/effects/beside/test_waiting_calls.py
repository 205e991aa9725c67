"""Danger: a run has sixty payments to make, a person is needed for one, and those that nobody has begun wait
for that person."""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support import side_by_side as shop
from support.side_by_side import (
    AGAIN,
    EFFECTS,
    ON_A_LOOP,
    SOON,
    SYNC_EFFECTS,
    calls_of,
    loses_answer,
    mail_sync,
    pay,
    pay_sync,
    requests,
    until,
)

from effectlog import (
    ActionRefused,
    Applied,
    EffectLog,
    QuestionRecord,
    Retry,
    Run,
    RunHeld,
    RunRecord,
    current_attempt,
    durable_task,
    effect,
)

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]


@durable_task(name="so many at a time", retry=AGAIN)
async def so_many_at_a_time(places: int, calls: list[str]) -> list[str]:
    room = asyncio.Semaphore(places)

    async def one(call: Callable[[], Awaitable[str]]) -> str:
        async with room:
            return await call()

    return await asyncio.gather(*map(one, calls_of(calls, EFFECTS)))


@durable_task(name="so many threads", retry=AGAIN)
def so_many_threads(places: int, calls: list[str]) -> list[str]:
    with ThreadPoolExecutor(places) as pool:
        futures = [pool.submit(current_attempt().bind(call)) for call in calls_of(calls, SYNC_EFFECTS)]
        return [future.result() for future in futures]


@durable_task(name="so many at a time beside a loop", retry=AGAIN)
async def so_many_beside_a_loop(places: int, calls: list[str]) -> list[str]:
    room = asyncio.Semaphore(places)

    async def one(call: Callable[[], str]) -> str:
        async with room:
            return await asyncio.to_thread(call)

    return await asyncio.gather(*map(one, calls_of(calls, SYNC_EFFECTS)))


MANY = {"semaphore": so_many_at_a_time, "pool": so_many_threads, "to_thread": so_many_beside_a_loop}


def once(calls: Sequence[str]) -> dict[str, int]:
    return dict.fromkeys(calls, 1)


@pytest.mark.parametrize("way", MANY)
async def test_lost_answers_stop_only_their_own_payments(log: EffectLog, reached: Reached, way: str) -> None:
    calls = [f"wire {number}" for number in range(60)]
    loses_answer.update(("wire 7", "wire 31"))
    async with log.worker():
        run = await log.enqueue(MANY[way], 5, calls)
        record = await reached(run, "held")
        assert requests() == once(calls)
        assert sorted(one.key for one in record.effects if one.in_doubt) == ["wire:31", "wire:7"]
        for key in ("wire:7", "wire:31"):
            await log.resolve(run.id, key, Applied("found"), by="ann")
        assert (await run.result(SOON)).count("found") == 2
    assert requests() == once(calls)


@pytest.mark.parametrize(("way", "places"), [("semaphore", 2), ("to_thread", 2), ("pool", 4)])
async def test_other_calls_proceed_while_a_question_occupies_one_pool_slot(
    log: EffectLog, asked: Asked, way: str, places: int
) -> None:
    mails = [f"mail {number}" for number in range(12)]
    async with log.worker():
        run = await log.enqueue(MANY[way], places, ["pay bob", *mails])
        await asked(run)
        assert requests() == once(mails)
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["pay bob", *mails]
    assert requests() == once(["pay bob", *mails])


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize("way", MANY)
async def test_a_question_that_occupies_the_only_pool_slot_holds_the_run(
    log: EffectLog, asked: Asked, way: str
) -> None:
    mails = [f"mail {number}" for number in range(5)]
    async with log.worker():
        run = await log.enqueue(MANY[way], 1, ["pay bob", *mails])
        await asked(run)
        assert requests() == {}
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["pay bob", *mails]
    assert requests() == once(["pay bob", *mails])


# --- a lock that both need ---------------------------------------------------------------------


class Till:
    """Whoever pays takes it, and so does a request while it is under way."""

    def __init__(self) -> None:
        self.lock, self.thread_lock = asyncio.Lock(), threading.Lock()


tills: dict[str, Till] = {}


@effect(key="count")
async def count_the_till() -> str:
    shop.sent.append("count")
    async with tills["till"].lock:
        return "counted"


@effect(key="count on a thread")
def count_the_till_sync() -> str:
    shop.sent.append("count")
    with tills["till"].thread_lock:
        return "counted"


@durable_task(name="pays out of the till", retry=AGAIN)
async def pays_out_of_the_till(how: str) -> list[Any]:
    till = tills["till"] = Till()

    async def pays() -> str:
        async with till.lock:
            if how == "request":
                await until(lambda: "count" in shop.sent)
            return await pay("bob")

    async def mails() -> str:
        async with till.lock:
            return await EFFECTS["mail"]("ann")

    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(pays()),
            group.create_task(count_the_till() if how == "request" else mails()),
        ]
    return [task.result() for task in tasks]


@durable_task(name="pays out of the till on threads", retry=AGAIN)
def pays_out_of_the_till_on_threads(how: str) -> list[Any]:
    till = tills["till"] = Till()
    taken = threading.Event()

    def pays() -> str:
        with till.thread_lock:
            taken.set()
            while how == "request" and "count" not in shop.sent:
                threading.Event().wait(0.005)
            return pay_sync("bob")

    def mails() -> str:
        taken.wait(SOON)
        if how == "request":
            return count_the_till_sync()
        with till.thread_lock:
            return mail_sync("ann")

    with ThreadPoolExecutor(2) as pool:
        return [future.result() for future in [pool.submit(current_attempt().bind(f)) for f in (pays, mails)]]


TILLS = {"loop": pays_out_of_the_till, "threads": pays_out_of_the_till_on_threads}


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize("way", TILLS)
@pytest.mark.parametrize("how", ["request", "code"])
async def test_a_lock_held_during_a_question_causes_no_deadlock(
    log: EffectLog, asked: Asked, way: str, how: str
) -> None:
    async with log.worker():
        run = await log.enqueue(TILLS[way], how)
        await asked(run)
        assert requests() == ({"count": 1} if how == "request" else {})
        record = await run.record()
        assert [str(one.state) for one in record.effects] == (["completed"] if how == "request" else [])
        await log.approve(run.id, "pay:bob", by="ann")
        other = "counted" if how == "request" else "mail ann"
        assert await run.result(SOON) == ["pay bob", other]
    assert requests() == once(["pay bob", "count" if how == "request" else "mail ann"])


# Danger: calls, mistakes and answers meet in an order that nobody has thought of, and something is sent
# twice, or never.

RUNS, TURNS = 12, 3
chance = random.Random()


@effect(key="mail:{run}:{turn}:{number}", name="mail at random", in_doubt="hold")
async def mail(run: int, turn: int, number: int) -> str:
    shop.sent.append(f"mail {run} {turn} {number}")
    await asyncio.sleep(chance.random() * 0.03)
    return "sent"


@effect(key="pay:{run}:{turn}", name="pay at random", approval="Pay?", in_doubt="hold")
async def pay_at_random(run: int, turn: int) -> str:
    shop.sent.append(f"pay {run} {turn}")
    await asyncio.sleep(chance.random() * 0.03)
    return "paid"


async def breaks_perhaps() -> None:
    await asyncio.sleep(chance.random() * 0.05)
    if chance.random() < 0.4:
        raise ValueError("a mistake beside them")


@durable_task(name="takes turns", retry=Retry(max_attempts=100, delay=0.0, jitter=0.0))
async def takes_turns(run: int) -> str:
    for turn in range(TURNS):
        calls = [
            lambda turn=turn: mail(run, turn, 0),
            lambda turn=turn: pay_at_random(run, turn),
            lambda turn=turn: mail(run, turn, 1),
            breaks_perhaps,
        ]
        chance.shuffle(calls)
        await ON_A_LOOP[chance.choice(list(ON_A_LOOP))](calls)
    return "done"


async def approves_all(log: EffectLog) -> None:
    while True:
        for question in await log.list_questions():
            with contextlib.suppress(ActionRefused):
                await log.approve(question.run_id, question.effect_key, by="ann")
        await asyncio.sleep(chance.random() * 0.05)


async def ended(run: Run[Any]) -> str:
    """Its result; it may be held for a moment before it is answered."""
    async with asyncio.timeout(60):
        while True:
            try:
                return str(await run.result(60))
            except RunHeld:
                doubts = [one.key for one in (await run.record()).effects if one.in_doubt]
                assert not doubts, "nobody was killed, and no answer was lost"
                await asyncio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-0", "postgres-1")
@pytest.mark.parametrize("seed", range(3))
async def test_each_effect_is_sent_exactly_once_in_random_interleavings(log: EffectLog, seed: int) -> None:
    chance.seed(seed)
    async with log.worker():
        answers = asyncio.create_task(approves_all(log))
        runs = [await log.enqueue(takes_turns, number) for number in range(RUNS)]
        assert await asyncio.gather(*map(ended, runs)) == ["done"] * RUNS
        answers.cancel()
    assert Counter(requests().values()) == {1: RUNS * TURNS * 3}
