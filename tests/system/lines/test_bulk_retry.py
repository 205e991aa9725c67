"""Danger: a bulk retry restarts a newer run first, or a caller before the inner run that has failed it."""

import asyncio
import re

import httpx
import pytest
from support.polling import eventually
from support.terminal import Terminal

from effectlog import Retry, RunFailed, current_log, durable_task, join
from effectlog._core.runs import service
from effectlog._core.runs.retry_order import Retried, retry_order
from effectlog.ui import asgi, runs

ONCE = Retry(max_attempts=1)


@pytest.fixture(autouse=True)
def _small_pages_and_a_fast_worker(log, monkeypatch):
    """Let the worker finish each page's runs before the next page is retried, which is the worst case."""
    side_by_side = service.side_by_side

    async def and_then_wait(run_ids, action):
        found = await side_by_side(run_ids, action)
        await eventually(
            lambda: log.list_runs(values=False), lambda listed: all(one.state.ended for one in listed)
        )
        return found

    monkeypatch.setattr(service, "_PAGE", 2)
    monkeypatch.setattr(runs, "_CHUNK", 3)
    for module in (service, runs):
        monkeypatch.setattr(module, "side_by_side", and_then_wait)


@pytest.fixture(params=["API", "command", "dashboard"])
def retry_all(request, log, store, tmp_path):
    """Return a function that retries all dead letters, and returns the reported ids, if there are any."""

    async def by_command():
        words = "retry", "--state", "failed", "--json"
        return (await asyncio.to_thread(Terminal(tmp_path, store).inside, *words)).json["done"]

    async def by_dashboard():
        transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            client.headers["Sec-Fetch-Site"] = "same-origin"
            page = await client.get(link := "/retry?state=failed")
            form = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.text))
            page = await client.post(link, data=form, follow_redirects=True)
            assert "That was all of them" in page.text

    ways = {"API": lambda: log.retry_runs(state="failed"), "command": by_command, "dashboard": by_dashboard}
    return ways[request.param]


async def all_failed(log, count):
    return await eventually(
        lambda: log.list_runs(state="failed", values=False), lambda found: len(found) == count
    )


def failing(mended, done):
    @durable_task(name="turn", concurrency_key="chat", ordered=True, retry=ONCE)
    async def turn(number: int) -> None:
        if not mended:
            raise ConnectionError
        done.append(number)

    return turn


async def test_dead_letters_are_retried_from_the_oldest_and_reported_from_the_newest(log, retry_all):
    turn = failing(mended := [], done := [])
    await log.enqueue_many(turn, [(number,) for number in range(7)])
    async with log.worker():
        newest_first = [run.id for run in await all_failed(log, 7)]
        mended.append(True)
        assert await retry_all() in (newest_first, None)
    assert done == [*range(7)]


async def test_a_limit_still_picks_the_newest(log):
    turn = failing(mended := [], done := [])
    await log.enqueue_many(turn, [(number,) for number in range(7)])
    async with log.worker():
        newest_first = [run.id for run in await all_failed(log, 7)]
        mended.append(True)
        assert await log.retry_runs(state="failed", limit=3) == newest_first[:3]
    assert done == [4, 5, 6]


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize("wraps", [False, True], ids=["their error", "an error of its own"])
async def test_a_parent_is_retried_after_the_children_that_have_failed_it(log, retry_all, wraps):
    turn = failing(mended := [], done := [])

    @durable_task(name="parent", retry=ONCE)
    async def parent() -> None:
        parts = [await current_log().enqueue(turn.with_options(idempotency_key=str(n)), n) for n in range(5)]
        try:
            await join(parts)
        except RunFailed as error:
            if wraps:
                raise RuntimeError("a part has failed") from error
            raise

    run = await log.enqueue(parent)
    async with log.worker():
        await all_failed(log, 6)
        mended.append(True)
        await retry_all()
    assert ((await run.record()).state, done) == ("succeeded", [*range(5)])


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("oldest_first", "expected"),
    [
        ([("a", "turn", "c"), ("b", "turn", ""), ("c", "steps", "")], "cab"),
        ([("a", "walk", "bc"), ("b", "walk", "c"), ("c", "walk", "")], "cba"),
        ([("a", "outer", "x"), ("b", "other", "")], "ab"),
        ([("a", "top", "b"), ("b", "mid", ""), ("c", "mid", "de"), ("d", "x", ""), ("e", "x", "")], "debca"),
        ([("a", "ping", ""), ("b", "pong", "", "a"), ("c", "ping", "", "b")], "cba"),
    ],
    ids=[
        "a caller's task keeps its order",
        "recursion",
        "an inner run that isn't selected",
        "an inner task with more inner runs than its caller",
        "tasks that call each other",
    ],
)
def test_only_a_selected_inner_run_changes_the_order(oldest_first, expected):
    assert "".join(retry_order([Retried(*run) for run in reversed(oldest_first)])) == expected
