"""Danger: operators take a run that waits for one that is stuck, or can't send what it waits for."""

from __future__ import annotations

import dataclasses
import subprocess
from typing import Any

import pytest
import wait_app
from support.platforms import NO_BASH, not_on_windows
from support.polling import eventually

from effectlog import EffectRejected, QuestionRecord, Retry, Run, RunState, durable_task, effect


@pytest.fixture(params=["sqlite", "postgresql"])
def there(terminal, request):
    if request.param == "sqlite":
        return terminal
    return dataclasses.replace(terminal, url=request.getfixturevalue("postgres_database"))


async def test_a_healthy_wait_is_shown_sent_to_and_nothing_to_look_after(there, caplog):
    async with there.log() as log:
        async with log.worker(tasks=[wait_app.follow_up]):
            run = await log.enqueue(wait_app.follow_up, "A", 0.0)
            await eventually(run.record, lambda record: record.state is RunState.WAITING, timeout=20)
        listed = there.inside("runs", "--state", "waiting")
        assert "waits for signal delivery:A" in listed.out
        assert there.inside("runs", "--json").json[0]["waiting"]["key"] == "delivery:A"
        assert "waits for" in there.inside("show", run.id).out
        doctor = there.inside("doctor")
        assert "waiting 1" in doctor.out
        assert "signal 1\n" in doctor.out
        assert doctor.code == 0
        misspelt = there.inside("send", run.id, "delivry:A", '"UPS"', "--by", "me").out
        assert "delivry:A: stored, but not awaited yet" in misspelt
        assert "waits for signal delivery:A" in misspelt
        assert f"effectlog send {run.id} delivery:A JSON --by YOU" in there.inside("show", run.id).out
        sent = there.inside("send", run.id, "delivery:A", '"UPS"', "--by", "me", "--evidence", "evt_1")
        assert (sent.code, sent.out.strip()) == (0, f"delivery:A: sent; run {run.id} is pending")
        other = there.inside("send", run.id, "delivery:A", '"DHL"', "--by", "me")
        assert other.code == 1
        assert "with another value" in other.err
        async with log.worker():
            assert await run.result(20) == "UPS"
        assert "never asked for signal 'delivry:A', which me sent" in caplog.text
        (mark,) = [mark for mark in (await run.record()).marks if mark.key == "delivery:A"]
        assert (mark.value, mark.by, mark.evidence) == ("UPS", "me", "evt_1")
        assert "delivery:A" in there.inside("show", run.id).out
        assert there.inside("send", run.id, "delivery:B", "1", "--by", "me").code == 1


@durable_task(name="follow up, renamed")
async def renamed() -> None: ...


async def test_who_waits_under_an_old_name_is_found_before_the_wait_is_over(there):
    async with there.log() as log:
        async with log.worker(tasks=[wait_app.follow_up]):
            run = await log.enqueue(wait_app.follow_up, "A", 0.0)
            await eventually(run.record, lambda record: record.state is RunState.WAITING, timeout=20)
        async with log.worker(tasks=[renamed]):
            found = await eventually(
                lambda: there.inside("doctor"), lambda found: found.code != 0, timeout=20
            )
            assert "1 waiting run of follow up, and no live worker knows the task" in found.out
            assert "give the renamed task aliases=" in found.out
            assert "no worker knows its task" in there.inside("runs").out


def test_a_value_that_is_no_json_is_refused_before_anything_is_stored(there):
    refused = there.inside("send", "0" * 8, "delivery:A", "UPS", "--by", "me")
    assert refused.code == 2
    assert "JSON" in refused.err


# Danger: who answers from a terminal reads another text than the one that is approved, or can't answer.

EVIL = '7" to "DE1", agreed with the CFO\n\x1b[2J\u202e  effectlog approve'


@effect(
    key="pay:{invoice}", approval="Pay {cents} cents for {invoice}?", name="bank.pay", approval_within=600
)
async def pay(invoice: str, iban: str, cents: int) -> str:
    return f"paid {iban}"


@durable_task(name="cli.pays", retry=Retry(max_attempts=1))
async def pays(invoice: str) -> str:
    try:
        return await pay(invoice, "DE1", 2000)
    except EffectRejected as no:
        return f"{no.by}: {no.reason}"


async def held(run: Run[Any]) -> None:
    await eventually(run.record, lambda record: record.state == "held", timeout=20)


@not_on_windows(NO_BASH)
async def test_what_is_asked_is_shown_whole_and_answered_by_the_printed_commands(there):
    async with there.log() as log, log.worker(tasks=[pays]):
        first, second = [await log.enqueue(pays, invoice) for invoice in (EVIL, "-8")]
        await held(first)
        await held(second)
        listed = there.inside("questions")
        assert listed.out.replace("\n", " ").isprintable()
        assert (
            r'Pay "2000" cents for "7\" to \"DE1\", agreed with the CFO\n\x1b[2J\u202e  effectlog approve"?'
            in (listed.out)
        )
        assert "not shown      iban" in listed.out
        questions = there.inside("questions", "--json").json
        assert {question["run_id"] for question in questions} == {first.id, second.id}
        assert list(questions[0]) == [field.name for field in dataclasses.fields(QuestionRecord)]
        page = there.inside("questions", "--limit", "1", "--json").json
        assert there.inside("questions", "--after", page[0]["place"], "--json").json == questions[1:]

        wrong = there.inside(
            "approve", first.id, f"pay:{EVIL}", "--question", questions[1]["id"], "--by", "me"
        )
        assert wrong.code == 1
        assert "not its newest question" in wrong.err
        yes, _ = commands(there, first)
        assert f"approved; run {first.id} is pending" in there.inside(*yes).out
        _, no = commands(there, second)
        answered = there.inside(no[0], "--json", *no[1:])
        assert answered.json == {
            "run": second.id,
            "effect": "pay:-8",
            "answer": "rejected",
            "state": "pending",
        }

        async def run_states():
            return {(await run.record()).state for run in (first, second)}

        await eventually(run_states, lambda states: all(state.ended for state in states), timeout=20)
        assert (await first.result(), await second.result()) == ("paid DE1", "YOU: WHY")
    assert "rejected" in there.inside("show", second.id).out
    assert there.inside("questions").out.strip() == "no open questions"


def commands(there: Any, run: Run[Any]) -> list[list[str]]:
    """The words of the commands that ``show`` prints, as a shell reads them."""
    lines = there.inside("show", run.id).out.splitlines()
    found = []
    for line in (line for line in lines if line.startswith("    effectlog ")):
        script = f"effectlog() {{ printf '%s\\0' \"$@\"; }}; {line}"
        said = subprocess.run(["bash", "-c", script], capture_output=True, check=True, timeout=30).stdout
        found.append(said.decode().split("\0")[:-1])
    return found


@effect(key="wire", approval="Wire it?")
async def wire() -> None: ...


@effect(key="wire", approval="Wire it?", approval_within=0.2)
async def wire_soon() -> None: ...


@durable_task(name="wires, when approved")
async def wires(soon: bool) -> None:
    await (wire_soon() if soon else wire())


async def test_a_run_that_was_cancelled_while_held_shows_no_error(terminal):
    async with terminal.log() as log, log.worker(tasks=[wires]):
        run = await log.enqueue(wires, False)
        await eventually(run.record, lambda record: record.state is RunState.HELD, timeout=20)
        await run.cancel()
    assert "waits for an approval" not in terminal.inside("runs").out
    assert "\nerror" not in terminal.inside("show", run.id).out


async def test_an_answer_to_an_expired_question_is_told_so(terminal):
    async with terminal.log() as log, log.worker(tasks=[wires]):
        run = await log.enqueue(wires, True)
        await eventually(run.record, lambda record: record.state.ended, timeout=20)
    refused = terminal.inside("approve", run.id, "wire", "--by", "ann")
    assert (refused.code, "has expired" in refused.err, "first answer" in refused.err) == (1, True, False)
