"""Danger: the provider was down until the doubts were held, is back, and nobody can have it asked again: 300
payments are looked up by hand."""

from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually, reported
from support.terminal import Terminal

from effectlog import Applied, EffectLog, Retry, Unknown, durable_task, effect
from effectlog._core.runs.doubts import DoubtFilter
from effectlog._tools.operator.doubts import look_up_again

answer: list[Any] = []
asked: list[int] = []
sent: list[int] = []


class LostError(Exception):
    pass


def find(number: int) -> Any:
    asked.append(number)
    return answer[0]


def lose(number: int) -> str:
    sent.append(number)
    if sent.count(number) == 1:
        raise LostError("no answer")
    return "sent again"


@effect(key="pay:{number}", name="ask.pay", in_doubt=find, lookup_budget=0, retry=Retry(delay=0))
def pay(number: int) -> str:
    return lose(number)


@effect(key="give:{number}", name="ask.give", in_doubt="hold")
def give(number: int) -> str:
    return lose(number)


@durable_task(name="ask.settle", retry=Retry(max_attempts=1))
def settle(number: int) -> str:
    return pay(number)


@pytest.fixture(autouse=True)
def _new_story() -> None:
    for story in (answer, asked, sent):
        story.clear()


def terminal(store: str, tmp_path: Path) -> Terminal:
    return Terminal(tmp_path, store)


async def test_held_doubts_are_looked_up_anew(each_store: str, tmp_path: Path, until: Any) -> None:
    answer[:] = [Unknown()]
    async with EffectLog(each_store, check_store=False) as log, log.worker():
        runs = [await log.enqueue(settle, number) for number in range(3)]
        for run in runs:
            await until(run, "held")
        await reported(log)
        done = terminal(each_store, tmp_path).inside("ask", __name__, "--effect", "ask.pay")
        assert (done.err, done.out) == ("", "3 doubts of ask.pay will be looked up by the workers\n")
        await eventually(lambda: len(asked) >= 6)
        assert {len((await until(run, "held")).attempts) for run in runs} == {2}
        assert len(asked) == 6, "one more question each, as a budget of 0 has it"
        answer[:] = [Applied("found")]
        assert terminal(each_store, tmp_path).inside("ask", __name__, "--effect", "ask.pay").code == 0
        assert [await run.result(20) for run in runs] == ["found"] * 3
    assert sorted(sent) == [0, 1, 2]


async def test_the_ask_command_looks_up_a_parked_doubt_at_once(
    log: EffectLog, tmp_path: Path, until: Any
) -> None:
    @effect(key="pay", name="ask.patient", in_doubt=lambda: find(0), lookup_budget=9000, retry=Retry(delay=0))
    def patient() -> str:
        return lose(0)

    @durable_task(name="ask.patiently", retry=Retry(max_attempts=1))
    def task() -> str:
        return patient()

    answer[:] = [Unknown(retry_after=3600)]
    async with log.worker():
        run = await log.enqueue(task)
        await until(run, "waiting")
        answer[:] = [Applied("found")]
        assert (
            "1 doubt"
            in terminal(str(tmp_path / "runs.db"), tmp_path)
            .inside("ask", __name__, "--effect", "ask.patient")
            .out
        )
        assert await run.result(20) == "found"


async def test_the_ask_command_refuses_an_unknown_effect_or_one_without_a_look_up(
    log: EffectLog, tmp_path: Path
) -> None:
    shell = terminal(str(tmp_path / "runs.db"), tmp_path)
    held = shell.inside("ask", __name__, "--effect", "ask.give")
    assert (held.code, "declares in_doubt='hold'" in held.err) == (1, True)
    unknown = shell.inside("ask", __name__, "--effect", "ay")
    assert (unknown.code, "no effect 'ay'" in unknown.err, "ask.pay" in unknown.err) == (1, True, True)


def declare(in_doubt: Any) -> Any:
    """The effect as some release of the code declares it; the stored name stays."""

    @effect(key="pay", name="ask.release", in_doubt=in_doubt, lookup_budget=0, retry=Retry(delay=0))
    def pay_now() -> str:
        return lose(0)

    return pay_now


release: list[Any] = []


@durable_task(name="ask.by-release", retry=Retry(max_attempts=1))
def by_release() -> str:
    return str(release[0]())


async def test_an_older_release_without_the_look_up_sends_nothing(log: EffectLog, until: Any) -> None:
    """A worker that is not deployed yet gets the run that was put back for a question."""
    answer[:] = [Unknown()]
    release[:] = [declare(lambda: find(0))]
    run = await log.enqueue(by_release)
    async with log.worker():
        await until(run, "held")
    told = await look_up_again(log.run_service, DoubtFilter(), ("ask.release",))
    assert (told.scheduled, (await run.record()).state) == (1, "pending")
    release.clear()
    release.append(declare("resend"))
    async with log.worker():
        record = await until(run, "held")
    assert "declares no look-up" in record.attempts[-1].error.message
    assert len(sent) == 1
