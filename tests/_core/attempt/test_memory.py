"""Danger: what an attempt held, its arguments above all, stays in memory until the process is killed for it.

Each end of an attempt is another way out of the code, and another chance to leave a circle that the garbage
collector does not see, or to be held by what lives on.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextvars import Context, copy_context
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.polling import eventually

from effectlog import (
    Destination,
    EffectLog,
    Rate,
    Retry,
    Run,
    Unknown,
    Worker,
    blocking,
    current_log,
    durable_task,
    effect,
    signal,
    sleep,
)
from effectlog._core.attempt.attempt import Attempt

pytestmark = allows("no-key")

FAR = 3600


@dataclass
class Cargo:
    """The argument of every run here."""

    order: str
    error: str | None = None


def held() -> dict[int, Any]:
    """What there still is of attempts, and of their arguments."""
    return {id(found): found for found in gc.get_objects() if type(found) in (Attempt, Cargo)}


def forget_timers() -> None:
    """Let go of cancelled timers, and so of their contexts: asyncio does that once their time has come."""
    loop: Any = asyncio.get_running_loop()
    for timer in loop._scheduled:
        if timer.cancelled():
            timer._context = None


@contextlib.asynccontextmanager
async def leaving_nothing() -> AsyncIterator[None]:
    """All that is made in here of what attempts hold goes, once they have had the time to leave."""
    others = held()  # A test that failed keeps its frames.
    yield

    def left() -> list[str]:
        forget_timers()
        gc.collect()
        return [repr(kept) for key, kept in held().items() if key not in others]  # Text keeps nothing alive.

    await eventually(left, lambda kept: kept == [], timeout=20)


@contextlib.asynccontextmanager
async def serving(log: EffectLog) -> AsyncIterator[Worker]:
    """A worker of whose attempts nothing is left, while it still serves."""
    async with log.worker() as worker, leaving_nothing():
        yield worker


async def ended(run: Run[Any], *expected: str) -> None:
    """Wait until so many attempts of the run have ended, and see that they did so as expected."""

    async def outcomes() -> list[str]:
        return [str(one.outcome) for one in (await run.record()).attempts if one.outcome is not None]

    found = await eventually(outcomes, lambda found: len(found) >= len(expected), timeout=20, interval=0.005)
    assert found == [*expected]


# --- an effect ended it ------------------------------------------------------------------------


def fine(cargo: Cargo) -> str:
    return cargo.order


def breaks(cargo: Cargo) -> str:
    error: Any = ValueError(cargo.order)
    cargo.error = error  # It leads to every frame that it leaves, and so back to the cargo.
    raise error


def unstorable(cargo: Cargo) -> Any:
    return lambda: cargo


full = Destination("full", rate=Rate(1, per=FAR))

EFFECTS: dict[str, tuple[list[str], Callable[[Cargo], Any], dict[str, Any]]] = {
    "succeeds": (["succeeded"], fine, {}),
    "breaks": (["error"], breaks, {}),
    "is tried again": (["error"], breaks, {"retry": Retry(max_attempts=2, delay=0)}),
    "fails for good": (["error"], breaks, {"final": ValueError}),
    "did nothing": (["error"], breaks, {"not_applied": ValueError}),
    "returns what can't be stored": (["error"], unstorable, {}),
    "is held": (["held"], breaks, {"in_doubt": "hold"}),
    "needs an approval": (["held"], fine, {"approval": "Ship it?"}),
    "is looked up later": (["error", "waited"], breaks, {"in_doubt": lambda _: Unknown(retry_after=FAR)}),
    "has to wait for its turn": (["waited"], fine, {"destination": full}),
}


def tasks_with(name: str) -> list[Any]:
    """An async and a sync task that make this effect."""
    outcomes, function, options = EFFECTS[name]

    async def awaited(cargo: Cargo) -> Any:
        return function(cargo)

    slow = effect(key="{cargo.order}", name=f"{name}, awaited", **options)(awaited)
    fast = effect(key="{cargo.order}", name=name, **options)(function)

    async def awaits(cargo: Cargo) -> Any:
        return await slow(cargo)

    def calls(cargo: Cargo) -> Any:
        return fast(cargo)

    retry = Retry(delay=0, max_attempts=len(outcomes))
    return [durable_task(name=f"{name}, {body.__name__}", retry=retry)(body) for body in (awaits, calls)]


TASKS = {name: tasks_with(name) for name in EFFECTS}


@pytest.mark.parametrize("kind", [0, 1], ids=["async", "sync"])
@pytest.mark.parametrize("name", EFFECTS)
@allows("unstored-result")
async def test_an_effect_ended_it(log: EffectLog, name: str, kind: int) -> None:
    task = TASKS[name][kind]
    async with serving(log):
        if name == "has to wait for its turn":
            await (await log.enqueue(task, Cargo("first"))).result()
        await ended(await log.enqueue(task, Cargo("second")), *EFFECTS[name][0])


@effect(key="slow", timeout=0.01)
async def slow(cargo: Cargo) -> None:
    await asyncio.Event().wait()


@effect(key="written", transactional=True)
def written(cargo: Cargo) -> None:
    raise ValueError(cargo)


@durable_task(retry=Retry(max_attempts=1))
async def calls_slow(cargo: Cargo) -> None:
    await slow(cargo)


@durable_task(retry=Retry(max_attempts=1))
def rolls_back(cargo: Cargo) -> None:
    written(cargo)


@pytest.mark.parametrize("task", [calls_slow, rolls_back])
async def test_an_effect_was_cut_off(log: EffectLog, task: Any) -> None:
    async with serving(log):
        await ended(await log.enqueue(task, Cargo("")), "error")


@pytest.mark.parametrize("kind", [0, 1], ids=["async", "sync"])
async def test_a_person_said_no(log: EffectLog, kind: int) -> None:
    async with serving(log):
        run = await log.enqueue(TASKS["needs an approval"][kind], Cargo("A-1"))
        await ended(run, "held")
        await log.reject(run.id, "A-1", by="the lead")
        await ended(run, "held", "error")


# --- its body ended it -------------------------------------------------------------------------


@signal(key="answer")
async def answer() -> str: ...


@signal(key="answer")
def answer_blocking() -> str: ...


@effect(key="{n}")
async def step(n: int) -> None: ...


@effect(key="{n}")
def step_blocking(n: int) -> None: ...


once = durable_task(retry=Retry(max_attempts=1))


@once
async def fails(cargo: Cargo) -> None:
    raise ValueError(cargo)


@once
def fails_blocking(cargo: Cargo) -> None:
    raise ValueError(cargo)


@once
async def returns_nonsense(cargo: Cargo) -> Any:
    return lambda: cargo


@once
def returns_nonsense_blocking(cargo: Cargo) -> Any:
    return lambda: cargo


@once
async def forgets_to_await(cargo: Cargo) -> None:
    step(1)  # type: ignore[unused-coroutine]


@once
async def sleeps(cargo: Cargo) -> None:
    await sleep("long", FAR)


@once
def sleeps_blocking(cargo: Cargo) -> None:
    blocking.sleep("long", FAR)


@once
async def waits_for_an_answer(cargo: Cargo) -> None:
    await answer()


@once
def waits_for_an_answer_blocking(cargo: Cargo) -> None:
    answer_blocking()


@once
async def waits_for_a_run(cargo: Cargo) -> None:
    await (await current_log().get_run(cargo.order)).result()


@once
def waits_for_a_run_blocking(cargo: Cargo) -> None:
    current_log().sync.get_run(cargo.order).result()


@pytest.mark.parametrize(
    ("task", "outcome"),
    [
        (fails, "error"),
        (fails_blocking, "error"),
        (returns_nonsense, "error"),
        (returns_nonsense_blocking, "error"),
        (forgets_to_await, "error"),
        (sleeps, "waited"),
        (sleeps_blocking, "waited"),
        (waits_for_an_answer, "waited"),
        (waits_for_an_answer_blocking, "waited"),
        (waits_for_a_run, "waited"),
        (waits_for_a_run_blocking, "waited"),
    ],
)
async def test_its_body_ended_it(log: EffectLog, task: Any, outcome: str) -> None:
    async with serving(log):
        other = await log.enqueue(sleeps, Cargo(""))
        await ended(await log.enqueue(task, Cargo(other.id)), outcome)


# --- it was ended from outside -----------------------------------------------------------------


async def works(cargo: Cargo) -> None:
    for n in range(1000):
        await sleep(f"{n}", 0.01)
        await step(n)


def works_blocking(cargo: Cargo) -> None:
    for n in range(1000):
        blocking.sleep(f"{n}", 0.01)
        step_blocking(n)


WORK = [durable_task(works), durable_task(works_blocking)]
SHORT = [
    durable_task(name=f"{body.__name__} in time", timeout=0.05, retry=Retry(max_attempts=1))(body)
    for body in (works, works_blocking)
]


@pytest.mark.parametrize("kind", [0, 1], ids=["async", "sync"])
@pytest.mark.parametrize("how", ["cancelled", "fenced out", "released", "timed out"])
async def test_it_was_ended_from_outside(log: EffectLog, how: str, kind: int) -> None:
    async with serving(log) as worker:
        run = await log.enqueue((SHORT if how == "timed out" else WORK)[kind], Cargo(""))
        await eventually(run.record, lambda record: record.attempts, timeout=20, interval=0.005)
        if how == "released":
            await worker.release()
        elif how != "timed out":
            await run.cancel(force=how == "fenced out")
        await ended(run, {"fenced out": "cancelled", "timed out": "timed_out"}.get(how, how))


@pytest.mark.parametrize("kind", [0, 1], ids=["async", "sync"])
async def test_the_caller_of_log_run_went_away(log: EffectLog, kind: int) -> None:
    async with leaving_nothing():
        calling = asyncio.create_task(log.run(WORK[kind], Cargo("")))
        await eventually(lambda: log.list_runs(state="running"), timeout=20, interval=0.005)
        calling.cancel()
        await asyncio.wait({calling})
        del calling


# --- it could not go on ------------------------------------------------------------------------


@durable_task(retry=Retry(max_attempts=1))
async def fails_after_a_step(cargo: Cargo) -> None:
    await step(1)
    raise ValueError(cargo)


@pytest.mark.parametrize(
    ("outcome", "change"),
    [
        ("released", "effectlog_runs SET args = x'7b7d'"),
        ("error", "effectlog_runs SET crashes = 9"),
        ("error", "effectlog_runs SET attempt_outcome = 'broken'"),
        ("released", """effectlog_effects SET fingerprints = '{"": "secret of others"}'"""),
    ],
    ids=["arguments", "crashes", "damage", "secret"],
)
async def test_it_could_not_go_on(log: EffectLog, tmp_path: Path, outcome: str, change: str) -> None:
    async with serving(log):
        run = await log.enqueue(fails_after_a_step, Cargo(""))
        await ended(run, "error")
    with contextlib.closing(sqlite3.connect(tmp_path / "runs.db", isolation_level=None)) as file:
        file.execute("PRAGMA ignore_check_constraints = ON")
        file.execute(f"UPDATE {change}")
    await run.retry()
    async with serving(log):
        await ended(run, "error", outcome)


# --- what it made lives on ---------------------------------------------------------------------

connections: list[Context] = []


@durable_task
async def opens_a_connection(cargo: Cargo) -> None:
    await step(1)
    connections.append(copy_context())  # As every timer, task and transport of asyncio does.


async def test_a_connection_that_it_opened_keeps_no_more_than_its_name(log: EffectLog) -> None:
    async with log.worker():
        await (await log.enqueue(opens_a_connection, Cargo(""))).result()
    (attempt,) = (kept for kept in connections.pop().values() if isinstance(kept, Attempt))
    assert (attempt.run.args, attempt.journal, attempt.body.runner) == (b"", {}, None)
