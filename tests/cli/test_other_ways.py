"""Danger: a person can't tell what an answer does, or one approval covers runs that asked something else."""

from __future__ import annotations

import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import current, providers, send, task
from support.terminal import Terminal

from effectlog import EffectLog, RunHeld, current_attempt, effect

__all__ = ["log", "providers", "store"]
pytestmark = pytest.mark.usefixtures("providers")


@pytest.fixture
def terminal(store: str, tmp_path: Path) -> Terminal:
    return Terminal(tmp_path, store)


@effect(key="survey:{order}")
def survey(order: str) -> None:
    current.request(f"survey {order}")


@effect(key="payout", approval="Pay {order} out?")
def pay_out(order: str) -> None:
    current.request(f"payout {order}")


def deployed() -> Any:
    """Return a task whose second attempt runs a release that has put an effect first."""

    def follow_up(order: str, old: str = "invoice", new: str = "survey") -> None:
        if current_attempt().number > 1:
            {"survey": survey, "payout": pay_out}[new](order)
        send(old)
        if current_attempt().number == 1:
            raise LookupError

    return task(follow_up, key="order:{order}")


async def hold(log: EffectLog, follows: Any, *orders: str, **given: str) -> None:
    for order in orders:
        with suppress(RunHeld):
            await log.run(follows, order, **given)


async def still_held(log: EffectLog) -> list[str]:
    return sorted(run.idempotency_key for run in await log.list_runs(state="held", limit=1000))


async def test_one_approval_answers_the_runs_of_a_task_that_ask_the_same(
    log: EffectLog, terminal: Terminal
) -> None:
    follows, orders = deployed(), [f"A-{number}" for number in range(5)]
    await hold(log, follows, *orders)
    await hold(log, follows, "other step", old="refund")
    await hold(log, follows, "declared", new="payout")
    await hold(log, deployed(), "other task")
    command = ("approve", "--key", "order:A-0", "survey:A-0", "--all-alike", "--by", "Ada")
    done = terminal.inside(*command)
    assert (done.code, "4 other questions asked the same: approved" in done.out) == (0, True), done.err
    assert await still_held(log) == ["order:declared", "order:other step", "order:other task"]
    assert terminal.inside(*command, "--json").json["alike"] == 0  # A repeat changes nothing.
    for order in orders:
        await log.run(follows, order)
    assert [name for name in current.applied if name.startswith("survey")] == [
        f"survey {one}" for one in orders
    ]
    assert {one.by for run in await log.list_runs(state="succeeded") for one in run.questions} == {"Ada"}


async def test_a_declared_approval_is_never_answered_in_bulk(log: EffectLog, terminal: Terminal) -> None:
    await hold(log, deployed(), "A-1", "A-2", new="payout")
    done = terminal.inside("approve", "--key", "order:A-1", "payout", "--all-alike", "--by", "Ada")
    assert (done.code, "leave out --all-alike" in done.err) == (1, True)
    assert await still_held(log) == ["order:A-1", "order:A-2"]
    assert terminal.inside("approve", "--key", "order:A-1", "payout", "--by", "Ada").code == 0
    assert await still_held(log) == ["order:A-2"]


@pytest.mark.parametrize(
    "wrong", [("survey:A-2",), ("survey:A-1", "--question", uuid.uuid4().hex)], ids=range(2)
)
async def test_nothing_is_approved_if_the_named_question_is_refused(
    log: EffectLog, terminal: Terminal, wrong: tuple[str, ...]
) -> None:
    await hold(log, deployed(), "A-1", "A-2")
    assert terminal.inside("approve", "--key", "order:A-1", *wrong, "--all-alike", "--by", "Ada").code == 1
    assert await still_held(log) == ["order:A-1", "order:A-2"]


@pytest.mark.parametrize(
    "command", [("questions",), ("show", "--key", "order:A-1"), ("doctor",)], ids=range(3)
)
async def test_each_command_says_what_was_applied_and_what_each_answer_does(
    log: EffectLog, terminal: Terminal, command: tuple[str, ...]
) -> None:
    await hold(log, deployed(), "A-1", "A-2", "A-3")
    text = " ".join(terminal.inside(*command).out.split())
    assert (
        "Applied: effect 'send:invoice'. Would be sent: effect 'survey:A-1'. Approve: it is sent too" in text
    )
    assert "Reject: it is never sent" in text
    assert "In a deploy, add new effects after those that runs have recorded" in text
    if command == ("doctor",):
        assert text.count("Would be sent") == 1
        assert "2 other runs asked the same: add --all-alike" in text


async def test_doctor_shows_no_value_of_a_declared_approval(log: EffectLog, terminal: Terminal) -> None:
    await hold(log, deployed(), "A-1", new="payout")
    text = terminal.inside("doctor").out.replace("order:A-1", "")  # It does show the run key.
    assert ("Would be sent: effect 'payout'" in text, "A-1" in text, "--all-alike" in text) == (
        True,
        False,
        False,
    )
