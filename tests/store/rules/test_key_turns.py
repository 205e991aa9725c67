"""Which runs a claim takes of tasks with priorities and keys, on both stores."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter

import psycopg
import pytest
from msgspec.structs import replace
from support.dict_store import DictStore
from support.new_store import new_store

from effectlog import ConfigurationError, EffectLog, durable_task
from effectlog._base.model import AttemptOutcome, RunState
from effectlog._core.worker import claim_loop
from effectlog.clock import SystemClock
from effectlog.store import commands as c
from effectlog.store.postgres import poller
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.rows import NewRun
from effectlog.store.rules import key_turns
from effectlog.store.sqlite.store import SqliteStore

FAIR = c.TaskLimit(("task", "alias"), fair=True)
KEYED = c.TaskLimit(("task", "alias"), keyed=True)
BOTH = replace(KEYED, fair=True)
NEVER = 9e9


class Queue:
    """A store and one worker's cursors. A run's id is its key and a number."""

    def __init__(self, store):
        self.store, self.cursors, self.numbers, self.running = store, {}, itertools.count(), {}

    async def add(self, keys, task="task", **fields):
        ids = [f"{key}/{next(self.numbers):05}" for key in keys]
        runs = [
            NewRun(one, task, b"[]", concurrency_key=key, **fields)
            for one, key in zip(ids, keys, strict=True)
        ]
        await self.store.apply([c.CreateRuns(tuple(runs), task)])
        return ids

    async def claim_ids(self, *tasks, limit=1, **fields):
        tasks = tuple(replace(one, cursor=self.cursors.get(one.names[0], one.cursor)) for one in tasks)
        (claimed,) = await self.store.apply([c.Claim("owner", "worker", 600.0, tasks, limit, **fields)])
        self.cursors |= claimed.cursors
        self.running |= {run.row.id: run.row.attempt for run in claimed.runs}
        return [run.row.id for run in claimed.runs]

    async def claim(self, *tasks, times=1, **fields):
        return [key_of(one) for _ in range(times) for one in await self.claim_ids(*tasks, **fields)]

    async def end(self, *ids, state=RunState.SUCCEEDED, outcome=AttemptOutcome.SUCCEEDED, **fields):
        ends = [
            c.EndAttempt(c.Fence(one, self.running.pop(one)), state=state, outcome=outcome, **fields)
            for one in ids
        ]
        assert all(isinstance(one, c.RunMoved) for one in await self.store.apply(ends))

    @property
    def keys_unseen(self):
        return bool(self.cursors["task"].rounds_left)


def key_of(run_id):
    return run_id.partition("/")[0]


@pytest.fixture(params=["sqlite", "postgres"])
def closed(request, tmp_path):
    if request.param == "sqlite":
        return SqliteStore(new_store(tmp_path))
    return PostgresStore(request.getfixturevalue("postgres_database"))


@pytest.fixture
async def queue(closed):
    await closed.open()
    yield Queue(closed)
    await closed.close()


@pytest.fixture
def narrow(monkeypatch):
    """Lets a few runs reach every bound."""
    for name, value in {"WINDOW": 4, "MOST_STEPS": 3, "STRIDE": 2}.items():
        monkeypatch.setattr(key_turns, name, value)


async def test_a_lower_priority_gets_the_slots_that_higher_ones_leave(queue):
    for task in ("low", "task", "high"):
        await queue.add([task] * 2, task)
    tasks = c.TaskLimit(("low",), priority=-1), FAIR, c.TaskLimit(("high",), concurrency=1, priority=1)
    assert await queue.claim(*tasks, limit=4) == ["high", "task", "task", "low"]


@pytest.mark.parametrize("limit", [1, 2, 4, 12])
async def test_keys_take_turns_across_a_tasks_name_and_alias(queue, limit):
    await queue.add("m" * 30 + "a" * 30)
    await queue.add("zz", "alias")
    assert "".join(await queue.claim(FAIR, limit=limit, times=12 // limit)) == "zamzamamamam"


async def test_a_new_worker_begins_with_the_oldest_run_unless_its_key_has_a_backlog(queue):
    await queue.add("maaaaz")
    assert [await Queue(queue.store).claim(FAIR) for _ in range(3)] == [["m"], ["z"], ["a"]]


async def test_a_short_backlog_with_a_limit_takes_turns_beside_another_task(queue):
    await queue.add("a" * 20)
    await queue.add("-" * 20, "plain")
    await queue.add("z")
    assert "z" in await queue.claim(BOTH, c.TaskLimit(("plain",)), limit=4)


async def test_workers_in_step_give_many_keys_equal_shares(queue):
    await queue.add([f"k{n:02}" for n in range(28)] * 40)
    workers = [Queue(queue.store) for _ in range(3)] * 28
    shares = Counter([key for worker in workers for key in await worker.claim(FAIR, limit=8)])
    assert len(shares) == 28
    assert min(shares.values()) >= 0.7 * max(shares.values())


@pytest.mark.parametrize("task", [KEYED, FAIR])
async def test_a_clock_that_is_set_back_hides_no_key_and_keeps_its_order(task, monkeypatch):
    queue = Queue(SqliteStore(":memory:"))
    await queue.store.open()
    try:
        huge, *_, hidden, first = await queue.add("h" * 300 + "yz")
        monkeypatch.setattr(SystemClock, "wall", lambda _: time.time() - 3600)
        await queue.add("z")
        assert sorted(await queue.claim_ids(task, limit=3)) == [huge, hidden, first]
    finally:
        await queue.store.close()


def test_two_tasks_do_not_prolong_each_others_key_scans():
    cursors, walks, done = claim_loop._Cursors(), c.KeyCursor(rounds_left=1), c.KeyCursor()
    for one, other, walking in [(walks, walks, {"a", "b"}), (done, walks, {"b"}), (walks, done, set())]:
        cursors.move(c.Claimed((), 0.0, {"a": one, "b": other}))
        assert cursors.walking == walking


@pytest.mark.parametrize("large", ["m", "ckt"])
async def test_a_newcomer_waits_for_one_turn_of_each_key_and_not_one_for_each_worker(queue, large):
    await queue.add(large * 120)
    dice, workers, shares = random.Random(3), [Queue(queue.store) for _ in range(3)], Counter()
    for worker in workers:
        await worker.claim(FAIR)
    for number in range(40):
        await queue.add([small := f"{dice.choice('adnz')}{number}"])
        taken = []
        while small not in taken:
            taken += await dice.choice(workers).claim(FAIR, limit=dice.choice([1, 1, 1, 2]))
        before = taken[: taken.index(small)]
        assert len(before) == len(set(before)), taken
        shares.update(taken)
    assert min(shares[key] for key in large) >= 0.7 * max(shares.values()) > 5


async def test_runs_from_before_the_fair_key_share_one_turn(queue):
    await queue.add([None] * 5 + list("aaabbb"))
    assert await queue.claim(FAIR, times=6) == ["a", "b", "None"] * 2


async def test_a_fair_task_competes_by_its_oldest_runs_and_loses_no_turn(queue):
    for _ in range(4):
        await queue.add("a")
        await queue.add("-", "plain")
    await queue.add("bcd")
    assert "".join(await queue.claim(FAIR, c.TaskLimit(("plain",)), limit=2, times=3)) == "b-cdaa"


@pytest.mark.usefixtures("narrow")
async def test_ever_greater_keys_starve_no_earlier_key(queue):
    await queue.add("a" * 10)
    taken = []
    for number in range(20):
        await queue.add([f"k{number:02}"])
        taken += await queue.claim(FAIR)
    assert taken.count("a") >= 3


async def test_runs_behind_one_keys_large_backlog_are_claimed_oldest_first(queue):
    await queue.add("h" * 300 + "zbya")
    await queue.add("c", "alias")
    assert "".join(await queue.claim(KEYED, limit=2, times=4)) == "hzbyac"
    assert not queue.keys_unseen


async def test_a_run_without_a_key_does_not_wait_behind_one_keys_large_backlog(queue):
    await queue.add("h" * 300)
    await queue.add([None], "alias")
    assert await queue.claim(KEYED, limit=5) == ["h", "None"]


async def test_a_claim_by_id_respects_concurrency_per_key(queue):
    ids, task = await queue.add("aaa"), replace(KEYED, per_key=2)
    assert [await queue.claim(task, run_id=one) for one in ids] == [["a"], ["a"], []]


@pytest.mark.parametrize("task", [KEYED, FAIR])
async def test_thousands_of_sleeping_keys_delay_no_other(queue, task):
    await queue.add([f"k{n}" for n in range(3000)], due_at=NEVER)
    await queue.add("h" * 250 + "z")
    assert sorted(await queue.claim(task, limit=2)) == ["h", "z"]
    assert not queue.keys_unseen


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize(("task", "passes"), [(KEYED, False), (FAIR, True)])
async def test_a_run_suspected_of_crashes_blocks_its_key_only_under_a_key_limit(queue, task, passes):
    await queue.add("h" * 10)
    (suspect,) = await queue.add("s")
    for _ in range(c.SUSPECT_CRASHES):
        await queue.claim(task, run_id=suspect)
        await queue.end(suspect, state=RunState.PENDING, outcome=AttemptOutcome.EXPIRED)
    (behind,) = await queue.add("s")
    assert sorted(await queue.claim_ids(task, limit=2, suspects=False))[1:] == [behind] * passes
    assert suspect in await queue.claim_ids(task, limit=2)


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize("closed", ["postgres"], indirect=True)
@pytest.mark.parametrize(("task", "passes"), [(KEYED, False), (FAIR, True)])
async def test_only_a_limit_keeps_a_keys_runs_behind_a_locked_one(queue, postgres_database, task, passes):
    *_, locked, behind = await queue.add("h" * 10 + "ss")
    with psycopg.connect(str(postgres_database)) as caller:
        caller.execute("SELECT FROM effectlog.runs WHERE id = %s FOR UPDATE", [locked])
        assert sorted(await queue.claim_ids(task, limit=2))[1:] == [behind] * passes


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize("task", [FAIR, KEYED, BOTH, replace(KEYED, per_key=3), replace(BOTH, per_key=2)])
async def test_any_history_keeps_each_keys_limit_and_order_and_leaves_no_room_unused(queue, task):
    dice, waiting, most = random.Random(7), [], task.per_key if task.keyed else 1000
    await queue.add("bdfgm", due_at=NEVER)
    for _ in range(40):
        waiting += await queue.add(
            dice.choices("hhhhhhabcxyZ", k=dice.randint(1, 6)), dice.choice(task.names)
        )
        room = dice.randint(1, 6)
        for _ in range(30):
            for run_id in (taken := await queue.claim_ids(task, limit=room)):
                assert run_id == next(one for one in waiting if key_of(one) == key_of(run_id))
                waiting.remove(run_id)
            room -= len(taken)
            if not queue.keys_unseen:
                break
        assert not queue.keys_unseen
        busy = Counter(map(key_of, queue.running))
        assert max(busy.values()) <= most
        assert room == 0 or all(busy[key_of(one)] == most for one in waiting)
        await queue.end(*dice.sample(sorted(queue.running), dice.randint(1, len(queue.running))))


@pytest.mark.usefixtures("narrow")
async def test_a_worker_continues_its_key_scan_without_waiting_for_a_poll(closed, monkeypatch):
    monkeypatch.setattr(claim_loop, "IDLE_INTERVAL", 600.0)
    monkeypatch.setattr(poller, "POLL", 600.0)
    monkeypatch.setattr(poller, "DEPUTY_WAITS", 600.0)
    found = asyncio.Event()

    @durable_task(name="walks on", concurrency_key="{key}")
    async def work(key):
        if key == "z":
            found.set()
        await found.wait()

    async with EffectLog(closed) as log:
        await asyncio.gather(*(log.enqueue(work.with_options(delay=3600), f"k{n}") for n in range(240)))
        for key in "h" * 10 + "z":
            await log.enqueue(work, key)
        async with log.worker(tasks=[work]), asyncio.timeout(20):
            await found.wait()


@pytest.mark.parametrize("option", [{"priority": 1}, {"fair_key": "{key}"}, {"concurrency_per_key": 2}])
async def test_a_store_without_the_capability_refuses_each_option_by_name(option):
    (name,) = option
    work = durable_task(name=f"with {name}", concurrency_key="{key}", **option)(lambda key: key)
    async with EffectLog(DictStore([])) as log:
        with pytest.raises(ConfigurationError, match=f"{name}= of task with {name}.*OrdersWork"):
            await log.enqueue(work, "a")
        with pytest.raises(ConfigurationError, match=f"{name}= of task"):
            await log.worker(tasks=[work]).serve()
        assert not await log.list_runs()
