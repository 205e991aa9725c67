"""Danger: a right program is stopped, and what its message says doesn't let the run finish.

Each test takes its way on from the question, for this run and then for later ones.
"""

from __future__ import annotations

import gc
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import current, providers, question_of, send, task
from support.terminal import Terminal

from effectlog import EffectLog, QuestionRecord, RunFailed, current_attempt, durable_task, effect

__all__ = ["log", "providers", "store"]
pytestmark = pytest.mark.usefixtures("providers")

type Obey = Callable[..., Any]


@pytest.fixture
def obey(log: EffectLog, store: str, tmp_path: Path) -> Obey:
    async def obey(function: Any, advice: str, verb: str = "approve", **options: Any) -> QuestionRecord:
        """Run the printed command for the one question, after which the same run must finish."""
        question = await question_of(log, runs := task(function, key="job", **options))
        terminal = Terminal(tmp_path, store)
        printed = terminal.inside("questions").out
        assert advice in " ".join(printed.split())
        (command,) = (line.split()[1:] for line in printed.splitlines() if f"effectlog {verb}" in line)
        assert terminal.inside(*command).code == 0
        await log.run(runs)
        assert (await (await log.get_run(question.run_id)).record()).state == "succeeded"
        return question

    return obey


@pytest.fixture(autouse=True)
def _named_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    """The printed command has a placeholder for the operator's name."""
    inside = Terminal.inside
    monkeypatch.setattr(
        Terminal,
        "inside",
        lambda self, *words: inside(self, *("Ada" if one == "YOU" else one for one in words)),
    )


@effect(key="mail:{name}", not_applied=ConnectionRefusedError)
def mail(name: str) -> None:
    current.request(f"mail {name}")


def loop(end: Callable[[list[Exception]], Exception], item: Callable[[str], object] = send) -> Any:
    def send_all() -> None:
        errors = []
        for name in "abcd":
            try:
                item(name)
            except Exception as error:
                errors.append(error)
        if errors:
            raise end(errors)

    return send_all


def group(errors: list[Exception]) -> Exception:
    return ExceptionGroup("unsent", errors)


def again() -> None:
    current.requests.clear()
    current.applied.clear()


@pytest.mark.parametrize("error", [ConnectionRefusedError, TimeoutError])
@pytest.mark.parametrize("failing", ["a", "ac", "abd"])
@pytest.mark.parametrize(
    "end", [lambda errors: errors[0], lambda errors: LookupError(len(errors))], ids=range(2)
)
async def test_a_loop_that_raises_its_first_error_or_a_count(
    log: EffectLog, obey: Obey, end: Any, failing: str, error: Any
) -> None:
    expected = {name: 1 + (name in failing) for name in "abcd"}
    current.errors |= {name: [error()] for name in failing}
    await obey(loop(end), "Raise a loop's errors together, in an ExceptionGroup")
    assert current.requests == expected
    again()
    current.errors |= {name: [error()] for name in failing}
    await log.run(task(loop(group)))
    assert current.requests == expected


def two_effects(name: str) -> None:
    send(name)
    mail(name)


async def test_a_group_whose_items_have_two_effects(log: EffectLog, obey: Obey) -> None:
    current.down("a", "c")
    await obey(loop(group, two_effects), "make each item a task with a key")
    assert (len(set(current.applied)), current.requests.total()) == (8, 10)
    again()
    current.down("a", "c")
    as_task = durable_task(name=uuid.uuid4().hex, key="{name}")(two_effects)
    await log.run(task(loop(group, as_task)))
    assert (len(set(current.applied)), current.requests.total()) == (8, 10)


async def test_a_loop_of_inner_tasks_that_raises_a_count(log: EffectLog, obey: Obey) -> None:
    as_task = durable_task(name=uuid.uuid4().hex, key="{name}", retry="caller")(two_effects)
    current.down("a", "mail c")
    await obey(loop(lambda errors: LookupError(len(errors)), as_task), "Would be sent again: task ")
    assert (len(set(current.applied)), current.requests.total()) == (8, 10)


@pytest.mark.parametrize("declared_for", ["later runs", "this run"])
async def test_a_mail_in_a_handler_before_a_raise(log: EffectLog, obey: Obey, declared_for: str) -> None:
    name, effects = uuid.uuid4().hex, []

    def declare(**options: Any) -> None:
        effects[:] = [effect(key="mail", name=name, **options)(lambda: current.request("mail"))]

    def pay() -> None:
        try:
            send("a")
        except ConnectionRefusedError:
            effects[0]()
            raise

    declare()
    current.down("a")
    if declared_for == "this run":
        with pytest.raises(RunFailed):
            await log.run(pays := task(pay, "caller", key="job"))
        effects.clear()
        gc.collect()  # A deploy starts another process.
        declare(after_doubt=True)
        await log.run(pays)
    else:
        await obey(pay, "declare its effect with after_doubt=True")
        assert current.applied == ["mail", "a"]
        again()
        declare(after_doubt=True)
        current.down("a")
        await log.run(task(pay))
    assert current.applied == ["mail", "a"]


async def test_a_loop_over_unsent_rows_that_is_killed(obey: Obey) -> None:
    def send_unsent() -> None:
        for row in [row for row in "abcd" if row not in current.applied]:
            send(row)
            if row == "b":
                current.interrupt()

    question = await obey(
        send_unsent, "That is right if a deploy has added or removed a step, or if the task skips"
    )
    assert (question.missed, current.requests) == (
        "effect 'send:a', effect 'send:b'",
        dict.fromkeys("abcd", 1),
    )


@pytest.mark.parametrize(
    ("new", "applied"),
    [("xabc", "abxc"), ("ac", "abc")],
    ids=["adds an earlier effect", "removes the latest"],
)
async def test_a_deploy(obey: Obey, new: str, applied: str) -> None:
    def sell() -> None:
        for name in "ab" if current_attempt().number == 1 else new:
            send(name)
        current.interrupt()
        current.interrupt("again")  # One approval lasts.
        send("last")

    await obey(sell, "That is right if a deploy has added or removed a step")
    assert current.applied == [*applied, "last"]


async def test_a_return_without_a_request_that_is_no_longer_wanted(obey: Obey) -> None:
    def remind() -> None:
        if current_attempt().number == 1:
            send("reminder")

    current.down("reminder")
    await obey(remind, "Approve: nothing is sent, and the run succeeds as it is")
    assert current.requests == {"reminder": 1}


async def test_a_failed_run_asks_about_its_replayed_errors_when_a_person_retries_it(
    log: EffectLog,
) -> None:
    current.down("a")
    with pytest.raises(RunFailed) as failed:
        await log.run(sends := task(loop(lambda errors: LookupError(len(errors)), two_effects), key="first"))
    await (await log.get_run(failed.value.run_id)).retry()
    question = await question_of(log, sends)
    assert "make each item a task" in question.text
    await log.approve(question.run_id, question.effect_key, by="Ada")
    await log.run(sends)
    assert (len(set(current.applied)), current.requests.total()) == (8, 9)
