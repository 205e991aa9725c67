"""Danger: somebody who doesn't have the code at hand answers a doubt with a value of another type. The run
never goes on, and the right answer is refused: what is left is a new run, which pays again."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.polling import eventually

from effectlog import (
    Applied,
    EffectLog,
    NotApplied,
    Retry,
    Run,
    RunFailed,
    RunHeld,
    durable_task,
    effect,
)
from effectlog._base.model import UNFIT_ANSWER, EffectState, RunState
from effectlog._core.context import attempt_or_none
from effectlog._core.decorators.registry import _tasks
from effectlog._core.execution import outcome
from effectlog.store import commands as c

pytestmark = allows("no-key")

sent: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_sent() -> None:
    sent.clear()


def _lose_answer(key: str) -> None:
    sent.append(key)
    if sent.count(key) == 1:
        raise ConnectionError("no answer")


@effect(key="charge", in_doubt="hold")
async def charge() -> str:
    _lose_answer("charge")
    return "ch_sent"


@effect(key="tell", in_doubt="hold")
def tell() -> None:
    _lose_answer("tell")


@effect(key="count", in_doubt="hold")
def count() -> int:
    _lose_answer("count")
    return 0


@effect(key="after")
async def after() -> None:
    sent.append("after")


@durable_task(retry=Retry(max_attempts=1))
async def pays() -> str:
    charged = await charge()
    await after()
    return charged


@durable_task(retry=Retry(max_attempts=1))
def tells() -> str:
    return f"told {tell()}"


@durable_task(retry=Retry(max_attempts=1))
def counts() -> str:
    return f"counted {count()!r}"


async def _answer_without_the_code(log: EffectLog, run: Run[Any], key: str, value: Any) -> None:
    """As ``effectlog resolve`` and the page do, which import no module of the user's."""
    command = c.SettleEffect(run.id, key, applied=True, by="ops", result=log.run_service.codec.encode(value))
    (outcome,) = await log.run_service.engine.commit(command)
    assert isinstance(outcome, c.EffectStored)


async def _held(run: Run[Any]) -> str:
    with pytest.raises(RunHeld):
        await run.result(20)
    error = (await run.record()).error
    assert error is not None
    return error.message


@pytest.mark.parametrize(
    ("task", "key", "wrong", "right", "result"),
    [(pays, "charge", 4711, "ch_1", "ch_1"), (tells, "tell", "ch_1", None, "told None")],
    ids=["async text", "sync nothing"],
)
async def test_a_worker_opens_the_doubt_again_and_takes_the_right_answer(
    each_store: str, task: Any, key: str, wrong: Any, right: Any, result: str
) -> None:
    async with EffectLog(each_store) as log, log.worker():
        run = await log.enqueue(task)
        await _held(run)
        await _answer_without_the_code(log, run, key, wrong)
        why = await _held(run)
        assert f"effect '{key}': ops answered with what " in why
        assert "resolve the effect again" in why
        (doubt,) = await log.list_doubts()
        assert (doubt.effect.key, doubt.effect.in_doubt, doubt.state) == (key, True, RunState.HELD)
        assert doubt.effect.error is not None
        assert doubt.effect.error.type == UNFIT_ANSWER
        assert "the answer of ops was taken back" in (doubt.effect.evidence or "")

        await log.resolve(run.id, key, Applied(right), by="ann")
        assert await run.result(20) == result
        assert sent.count(key) == 1


@pytest.mark.parametrize("blocking", [False, True], ids=["log.run", "log.sync.run"])
async def test_log_run_raises_run_held_with_advice_after_a_wrongly_typed_answer(
    log: EffectLog, blocking: bool
) -> None:
    keyed = pays.with_options(idempotency_key="a")

    async def script() -> str:
        async with asyncio.timeout(20):
            return await (asyncio.to_thread(log.sync.run, keyed) if blocking else log.run(keyed))

    with pytest.raises(RunHeld):
        await script()
    run = await log.find_run(pays, "a")
    await _answer_without_the_code(log, run, "charge", 4711)
    with pytest.raises(RunHeld, match="record the outcome") as held:
        await script()
    assert "effect 'charge': ops answered with what " in held.value.__notes__[0]
    await log.resolve(run.id, "charge", Applied("ch_1"), by="ann")
    assert await script() == "ch_1"
    assert sent == ["charge", "after"]


async def test_a_numeric_string_answer_is_converted_to_the_declared_int(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(counts)
        await _held(run)
        await _answer_without_the_code(log, run, "count", "4711")
        assert await run.result(20) == "counted 4711"


def _deploy(returns: Any, *, goes_on: bool) -> Any:
    """A version of one task, whose effect is declared to return this."""
    _tasks.specs.pop("changes", None)
    _tasks._known.pop("changes", None)

    async def charges() -> Any:
        _lose_answer("charge")

    charges.__annotations__["return"] = returns
    charged = effect(key="charge", name="charges", in_doubt="hold")(charges)

    @durable_task(name="changes", retry=Retry(max_attempts=1))
    async def changes() -> None:
        await charged()
        if goes_on:
            await after()
            raise ValueError("after both")

    return changes


async def test_an_answer_that_the_run_has_acted_on_stays(log: EffectLog) -> None:
    """An earlier version of the task took it, and sent what follows from it."""
    run = await log.enqueue(_deploy(int, goes_on=True))
    async with log.worker():
        await _held(run)
        await _answer_without_the_code(log, run, "charge", 4711)
        with pytest.raises(RunFailed, match="after both"):
            await run.result(20)
    _deploy(str, goes_on=False)
    await run.retry()
    async with log.worker():
        record = await eventually(run.record, lambda record: record.attempts[-1].outcome == "released")
        last = record.attempts[-1]
    assert last.error is not None
    assert "Deploy a declaration that accepts it" in last.error.message
    assert (await run.record()).effects[0].result == 4711


async def test_a_reopened_doubt_can_be_resolved_as_not_applied(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(pays)
        await _held(run)
        await _answer_without_the_code(log, run, "charge", 4711)
        await _held(run)
        await log.resolve(run.id, "charge", NotApplied(), by="ann")
        assert await run.result(20) == "ch_sent"


async def test_a_cancelled_run_that_is_tried_again_still_sends_nothing(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(pays)
        await _held(run)
        await _answer_without_the_code(log, run, "charge", 4711)
        await _held(run)
        await run.cancel()
        await run.retry()
        assert "effect 'charge': ops answered with what " in await _held(run)
    assert sent == ["charge"]


async def test_a_wrong_answer_reopens_the_doubt_despite_a_completed_sibling(log: EffectLog) -> None:
    """They are begun after it in each attempt, and have nothing to do with its answer."""

    @effect(key="charge", in_doubt="hold")
    async def charge_beside() -> str:
        await eventually(lambda: "after" in sent)  # An attempt that holds its run sends nothing more.
        raise ConnectionError("no answer")

    @durable_task(retry=Retry(max_attempts=1))
    async def side_by_side() -> str:
        charged, _ = await asyncio.gather(charge_beside(), after())
        return charged

    run = await log.enqueue(side_by_side)
    async with log.worker():
        await _held(run)
    await _answer_without_the_code(log, run, "charge", 4711)
    effects = {row.key: row for row in (await log.run_service.stored(run.id)).effects}
    assert effects["after"].state is EffectState.COMPLETED
    async with log.worker():
        assert "effect 'charge': ops answered with what " in await _held(run)


async def test_a_running_attempt_accepts_the_corrected_answer_without_a_restart(log: EffectLog) -> None:
    begun, over = asyncio.Event(), asyncio.Event()

    @effect(key="long")
    async def long() -> None:
        begun.set()
        await over.wait()
        _lose_answer("long")

    async def charge_and_end_the_other() -> str:
        await begun.wait()  # An attempt that holds its run sends nothing more, so the other call goes first.
        try:
            return await charge()
        finally:
            over.set()

    @durable_task(retry=Retry(max_attempts=1))
    async def beside() -> str:
        begun.clear()
        over.clear()
        charged, _ = await asyncio.gather(charge_and_end_the_other(), long())
        return charged

    run = await log.enqueue(beside)
    async with log.worker(), asyncio.timeout(20):
        await _held(run)
        await _answer_without_the_code(log, run, "charge", 4711)
        await eventually(lambda: log.list_doubts(effect="charge"))
        await _answer_without_the_code(log, run, "charge", "ch_1")
        assert await run.result() == "ch_1"
    assert (sent.count("charge"), sent.count("long"), len((await run.record()).attempts)) == (1, 2, 2)


async def test_a_timeout_around_a_wrongly_resolved_effect_sends_no_fallback(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outcome, "GIVE_BACK_DELAY", 0.0)
    limit: list[float | None] = [None]

    @durable_task(retry=Retry(max_attempts=1))
    async def impatient() -> str:
        try:
            async with asyncio.timeout(limit[0]):
                return await charge()
        except TimeoutError:
            await after()
            return "paid otherwise"

    run = await log.enqueue(impatient)
    async with log.worker():
        await _held(run)
        limit[0] = 0.0
        await _answer_without_the_code(log, run, "charge", 4711)
        assert "effect 'charge': " in await _held(run)
    assert sent == ["charge"]


async def test_a_replaced_effect_is_not_sent_unasked_if_an_answer_is_corrected_mid_attempt(
    log: EffectLog,
) -> None:
    errors = [ConnectionRefusedError(), TimeoutError()]

    @effect(key="a", not_applied=ConnectionRefusedError, in_doubt="hold")
    async def ask_a() -> str:
        if errors:
            raise errors.pop(0)
        sent.append("a")
        return "paid"

    async def fail_over() -> str:
        with suppress(ConnectionRefusedError):
            return await ask_a()
        await after()
        with suppress(TimeoutError):  # Raising it would lift the refusal.
            return f"{await ask_a()} at the second call"
        return await ask_a()  # Holds the run.

    @effect(key="sibling", after_doubt=True)
    async def sibling() -> None:
        """Keep the attempt going until it has acted on the corrected answer."""
        while "a" not in sent and not attempt_or_none().journal.earlier_steps.waiting:
            await asyncio.sleep(0.01)

    @durable_task(name="corrected-beside-a-sibling", retry=Retry(max_attempts=1))
    async def pay() -> str:
        siblings = [sibling()] if answered else []
        return (await asyncio.gather(fail_over(), *siblings))[0]

    answered = False
    async with log.worker(tasks=[pay]):
        run = await log.enqueue(pay)
        await _held(run)
        answered = True
        await _answer_without_the_code(log, run, "a", 4711)
        await eventually(
            run.record, lambda record: any(one.key == "a" and one.in_doubt for one in record.effects)
        )
        await log.resolve(run.id, "a", NotApplied(), by="ann")
        (question,) = await eventually(log.list_questions)
    assert (question.effect_key, "a" in sent) == ("a", False)
