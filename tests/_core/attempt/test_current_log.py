"""Danger: a task that makes runs needs a log of its module's own: in tests, or with two stores, that is
another one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from effectlog import (
    ConfigurationError,
    EffectLog,
    NotInAttempt,
    Retry,
    RunNotFound,
    current_attempt,
    current_log,
    current_transaction,
    durable_task,
    effect,
)
from effectlog.testing import crash_matrix

ONCE = Retry(max_attempts=1)
seen: list[EffectLog] = []


@durable_task(name="own log: child", on="own log: told")
async def child(number: int) -> int:
    return number


@pytest.fixture(autouse=True)
def _nothing_seen() -> None:
    seen.clear()


def keyed(name: str) -> Any:
    return child.with_options(idempotency_key=name)


def key(name: str) -> str:
    return f"{current_attempt().run_id} {name}"


async def awaiting(name: str) -> list[str]:
    log = current_log()
    seen.append(log)
    made = await log.enqueue(keyed(key(name)), 1)
    (told,) = await log.emit("own log: told", 2, idempotency_key=key(name))
    assert await log.get_run(made.id) == made
    mine = await log.get_run(current_attempt().run_id)
    return [mine.id, made.id, told.id]


def blocking(name: str) -> list[str]:
    log = current_log().sync
    seen.append(current_log())
    made = log.enqueue(keyed(key(name)), 1)
    (told,) = log.emit("own log: told", 2, idempotency_key=key(name))
    assert log.get_run(made.id) == made
    mine = log.get_run(current_attempt().run_id)
    return [mine.id, made.id, told.id]


@effect(key="own log: awaits")
async def awaiting_effect() -> list[str]:
    return await awaiting("effect")


@effect(key="own log: blocks")
def blocking_effect() -> list[str]:
    return blocking("effect")


@durable_task(name="own log: awaits", retry=ONCE)
async def awaits() -> list[list[str]]:
    in_a_thread = asyncio.to_thread(blocking, "thread")
    return [await awaiting("task"), await in_a_thread, await awaiting_effect()]


@durable_task(name="own log: blocks", retry=ONCE)
def blocks() -> list[list[str]]:
    return [blocking("task"), blocking_effect()]


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "runs.db")
    return str(request.getfixturevalue("postgres_database"))


async def is_as_told(log: EffectLog, found: list[list[str]]) -> None:
    """What the task and its effects saw is this log, and what they made in it is their run's."""
    assert seen
    assert all(one is log for one in seen)
    for parent, *made in found:
        for run_id in made:
            assert (await (await log.get_run(run_id)).record()).parent_id == parent
    seen.clear()


@pytest.mark.parametrize("task", [awaits, blocks], ids=["awaits", "blocks"])
async def test_a_task_and_its_effects_work_with_the_log_that_executes_them(url: str, task: Any) -> None:
    async with EffectLog(url) as log:
        await is_as_told(log, await log.run(task))
        async with log.worker(tasks=[task]):
            await is_as_told(log, await (await log.enqueue(task)).result(20))


@pytest.mark.parametrize("task", [awaits, blocks], ids=["awaits", "blocks"])
def test_a_blocking_callers_task_gets_the_log_that_executes_it(effect_log: EffectLog, task: Any) -> None:
    """By the fixture as well: its log was opened by no module of the user's."""
    found = effect_log.sync.run(task)
    with effect_log.sync.worker(tasks=[task]):
        found += effect_log.sync.enqueue(task).result(20)
    assert seen
    assert all(one is effect_log for one in seen)
    for parent, *made in found:
        assert {effect_log.sync.get_run(run_id).record().parent_id for run_id in made} == {parent}


async def test_two_logs_of_a_process_are_told_apart(tmp_path: Path) -> None:
    @durable_task(name="own log: waits")
    async def waits(name: str) -> str:
        inside.append(name)
        if len(inside) == 2:
            both.set()
        await both.wait()
        await current_log().enqueue(keyed(name), 1)
        return name

    inside: list[str] = []
    both = asyncio.Event()
    async with EffectLog(tmp_path / "a.db") as one, EffectLog(tmp_path / "b.db") as two:
        await asyncio.gather(one.run(waits, "one"), two.run(waits, "two"))
        for log, name in ((one, "one"), (two, "two")):
            (run,) = await log.list_runs(task=child)
            assert run.idempotency_key == name


@effect(key="own log: book {name}", transactional=True)
async def book_awaiting(name: str, fails: bool) -> str:
    run = await current_log().within(current_transaction()).enqueue(keyed(name), 1)
    if fails:
        raise ValueError(run.id)
    return run.id


@effect(key="own log: book {name}", transactional=True)
def book_blocking(name: str, fails: bool) -> str:
    run = current_log().sync.within(current_transaction()).enqueue(keyed(name), 1)
    if fails:
        raise ValueError(run.id)
    return run.id


@durable_task(name="own log: books, awaiting", retry=ONCE)
async def books_awaiting(name: str) -> list[str]:
    return await _books([book_awaiting, None], name)


@durable_task(name="own log: books in an async task", retry=ONCE)
async def books(name: str) -> list[str]:
    return await _books([book_blocking], name)


async def _books(with_effects: list[Any], name: str) -> list[str]:
    write = with_effects[0]
    found = []
    for fails in (False, True):
        try:
            answer = write(f"{name} {fails}", fails)
            found.append(await answer if asyncio.iscoroutine(answer) else answer)
        except ValueError as error:
            found.append(str(error))
    return found


@durable_task(name="own log: books in a thread", retry=ONCE)
def books_in_a_thread(name: str) -> list[str]:
    return asyncio.run(_books([book_blocking], name))


async def test_a_run_made_in_a_transactional_effect_is_its_logs_and_its_transactions(url: str) -> None:
    tasks = [books_awaiting] if url.startswith("postgresql:") else [books, books_in_a_thread]
    async with EffectLog(url) as log:
        for task in tasks:
            there, taken_back = await log.run(task, task.spec.name)
            assert (await (await log.get_run(there)).record()).task == child.spec.name
            with pytest.raises(RunNotFound):
                await log.get_run(taken_back)


@effect(key="own log: sent")
def sends() -> str:
    return current_log().sync.get_run(current_attempt().run_id).record().task


@durable_task(name="own log: is crashed", retry=Retry(max_crashes=9))
def is_crashed() -> str:
    return sends()


def test_it_is_the_log_of_the_round_in_a_crash_matrix() -> None:
    report = crash_matrix(is_crashed, faults=("crash", "stale owner"))
    assert {result.state for result in report.results} == {"succeeded"}, str(report)


def test_outside_of_an_attempt_it_says_what_to_do() -> None:
    for call in (current_log, sends):
        with pytest.raises(NotInAttempt, match=r"use the log that you opened"):
            call()


async def test_a_sync_function_on_a_loop_is_told_how_to_be_declared(effect_log: EffectLog) -> None:
    told = []

    @durable_task(name="own log: calls a sync function", retry=ONCE)
    async def calls() -> None:
        with pytest.raises(ConfigurationError, match="async def") as refused:
            current_log().sync.enqueue(keyed("never"), 1)
        told.append(refused)

    await asyncio.to_thread(effect_log.sync.run, calls)
    assert told
