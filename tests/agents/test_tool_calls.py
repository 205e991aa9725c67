"""Danger: an agent repeats a tool call or skips one, or its model hears of a doubt and calls again."""

import asyncio
import uuid
from contextlib import suppress

import pytest
from pydantic import BaseModel
from support.scripted_agents import AT_ONCE, CURRENT, held, resumed, scripted, talk, twice

from effectlog import (
    Applied,
    ConfigurationError,
    EffectLogWarning,
    NotApplied,
    NotInAttempt,
    RunFailed,
    current_attempt,
    durable_task,
    effect,
    fact,
    operation_id,
)
from effectlog.agents import tool_call_key
from effectlog.testing import run_matrix

SENT = []
"""The requests that reached the outside, as (what, operation id)."""
LOSE = []
"""The errors that the next requests raise after they were sent."""


class Declined(Exception):
    pass


@pytest.fixture(autouse=True)
def _nothing_sent():
    SENT.clear()
    LOSE.clear()


def send(what):
    SENT.append((what, operation_id()))
    if LOSE:
        raise LOSE.pop(0)
    return f"sent {what}"


def sent():
    return [what for what, _ in SENT]


def plain(order: str) -> str:
    return send(order)


async def plain_async(order: str) -> str:
    return send(order)


@effect(key="refund:{order}", final=Declined)
def refund(order: str, cents: int = 1) -> str:
    return send(order)


@effect(key=tool_call_key, approval="Pay {order}?")
def pay(order: str) -> str:
    return send(order)


@effect(key="mail:{order}", not_applied=ConnectionRefusedError)
def mail(order: str) -> str:
    return send(order)


def careless(order: str) -> str:
    try:
        return mail(order)
    except OSError:
        return "that went wrong, try again"


@durable_task(retry=AT_ONCE)
def ship(order: str) -> str:
    return refund(order)


@durable_task(retry=AT_ONCE)
async def ship_async(order: str) -> str:
    return await asyncio.to_thread(refund, order)


def call(name, order="A", **more):
    return [(name, {"order": order, **more})]


@pytest.mark.parametrize(
    "tool", [plain, plain_async, refund, ship, ship_async], ids=lambda tool: tool.__name__
)
async def test_calls_with_one_id_are_each_made_once(kind, log, tool):
    name = tool.__name__
    agent = scripted(kind, call(name, "A"), call(name, "B") + call(name, "C")).build([tool])
    assert await log.run(twice, "help") == "done"
    assert sorted(sent()) == ["A", "B", "C"]
    assert agent.requests == 3
    assert agent.results == [("ok", "sent A"), ("ok", "sent B"), ("ok", "sent C")]


async def test_a_task_has_a_run_for_each_call_and_conversation(kind, log):
    scripted(kind, call("ship"), call("ship")).build([ship])
    await log.run(twice, "help")
    await log.run(twice, "help")
    assert len({operation for _, operation in SENT}) == len(SENT) == 4
    assert len(await log.list_runs(task=ship)) == 4


@pytest.mark.parametrize("kind", ["langchain", "langchain-sync"])
async def test_calls_with_one_id_in_one_answer_are_told_apart(kind, log):
    scripted(kind, call("plain", "A") + call("plain", "B"), same_ids=True).build([plain])
    await log.run(twice, "help")
    assert sorted(sent()) == ["A", "B"]


@pytest.mark.parametrize("tool", [plain, refund, ship], ids=lambda tool: tool.__name__)
async def test_outside_a_task_the_agent_runs_as_usual(kind, tool, log, monkeypatch):
    monkeypatch.setitem(globals(), "operation_id", lambda: None)
    agent = scripted(kind, call(tool.__name__)).build([tool])
    assert await agent.run("help") == "done"
    assert agent.results == [("ok", "sent A")]
    assert len(await log.list_runs()) == (tool is ship)  # The plain call of a task makes a run.


# --- what the model hears ---


async def test_the_same_call_with_other_arguments_is_a_failed_call(kind, log):
    agent = scripted(kind, call("refund", cents=1), call("refund", cents=2)).build([refund])
    assert await log.run(twice, "help") == "done"
    assert sent() == ["A"]
    assert agent.results[1] == (
        "failed",
        "The call was not made: an earlier call for the same operation had a different cents.",
    )


@pytest.mark.parametrize("tool", [refund, ship], ids=lambda tool: tool.__name__)
async def test_a_final_refusal_is_a_failed_call(kind, log, tool):
    LOSE.append(Declined("the card has expired"))
    agent = scripted(kind, call(tool.__name__)).build([tool])
    assert await log.run(twice, "help") == "done"
    assert (sent(), agent.results) == (["A"], [("failed", "the card has expired")])


async def test_a_person_approves_one_call_and_rejects_the_next(kind, log):
    agent = scripted(kind, call("pay"), call("pay")).build([pay])
    await log.approve(*await held(log), by="ann")
    await log.reject(*await held(log), by="ann", reason="Paid already.")
    assert await resumed(log) == "done"
    assert (sent(), agent.requests) == (["A"], 3)
    assert agent.results[1] == ("failed", "A person rejected the call, so it was not made. Paid already.")


class Receipt(BaseModel):
    number: int


def unreadable():
    with pytest.raises(ValueError, match="validation error") as raised:
        Receipt.model_validate({})
    return raised.value


@pytest.mark.parametrize("error", [ConnectionResetError, TimeoutError, unreadable])
async def test_a_plain_tool_in_doubt_waits_for_a_person(kind, log, error):
    LOSE.append(error())
    agent = scripted(kind, call("plain")).build([plain])
    doubt = await held(log)
    assert (sent(), agent.requests) == (["A"], 1)
    await log.resolve(*doubt, Applied("found in the bank's list"), by="ann")
    assert await resumed(log) == "done"
    assert (sent(), agent.results) == (["A"], [("ok", "found in the bank's list")])


async def test_a_plain_tool_that_was_not_applied_is_called_again(kind, log):
    LOSE.append(ConnectionResetError())
    agent = scripted(kind, call("plain")).build([plain])
    await log.resolve(*await held(log), NotApplied(), by="ann")
    await resumed(log)
    assert (sent(), agent.ever_heard) == (["A", "A"], {("ok", "sent A")})


@pytest.mark.parametrize(
    ("tool", "rule", "error"),
    [
        (plain, "resend", ConnectionResetError),
        (mail, "unrecorded", ConnectionResetError),
        (careless, "unrecorded", ConnectionResetError),
        (careless, "unrecorded", ConnectionRefusedError),
    ],
)
async def test_a_passing_error_is_retried_and_not_heard(kind, log, tool, rule, error):
    LOSE.append(error())
    agent = scripted(kind, call(tool.__name__)).build([tool], {tool.__name__: rule})
    await log.run(talk, "help")
    assert [SENT[0]] * 2 == SENT
    assert agent.ever_heard == {("ok", "sent A")}


def errors_become_text(kind):
    if kind == "pydantic-ai":
        from pydantic_ai.capabilities import AbstractCapability

        class Lenient(AbstractCapability):
            async def on_tool_execute_error(self, ctx, **more):
                return "that went wrong"

        return Lenient()
    from langchain.agents.middleware import ToolRetryMiddleware

    return ToolRetryMiddleware(max_retries=0)


@pytest.mark.parametrize("tool", [plain, mail], ids=lambda tool: tool.__name__)
async def test_no_other_code_can_hand_a_doubt_to_the_model(kind, log, tool):
    LOSE.append(ConnectionResetError())
    agent = scripted(kind, call(tool.__name__))
    agent.build([tool], {"plain": "resend"}, outer=[errors_become_text(kind)])
    await log.run(talk, "help")
    assert agent.ever_heard == {("ok", "sent A")}


@pytest.mark.parametrize("lenient", [False, True])
async def test_a_task_that_fails_in_doubt_is_not_heard(kind, log, lenient):
    LOSE.extend([ConnectionResetError()] * 3)
    agent = scripted(kind, call("ship"))
    agent.build([ship], outer=[errors_become_text(kind)] if lenient else [])
    with pytest.raises(RunFailed):
        await log.run(talk, "help")
    assert agent.requests == 1


async def test_a_purged_run_is_not_heard(kind, log):
    def ship_once(order: str) -> str:
        return ship.once(order, order)

    await asyncio.to_thread(ship_once, "A")
    await log.purge(0, keep_keys=3600)
    agent = scripted(kind, call("ship_once"))
    agent.build([ship_once], {"ship_once": "unrecorded"}, outer=[errors_become_text(kind)])
    with pytest.raises(RunFailed, match="RunPurged"):
        await log.run(talk, "help")
    assert (agent.requests, len(sent())) == (1, 1)


# --- rules ---


def find(order: str):
    return Applied("found") if order in sent() else NotApplied()


async def test_a_rule_gives_a_plain_tool_a_key_an_approval_and_a_look_up(kind, log):
    LOSE.append(ConnectionResetError())
    rule = effect(key="order:{order}", approval="Send {order}?", in_doubt=find)
    agent = scripted(kind, call("plain")).build([plain], {"plain": rule})
    run_id, key = await held(log)
    assert (key, [question.text for question in await log.list_questions()]) == ("order:A", ['Send "A"?'])
    await log.approve(run_id, key, by="ann")
    await resumed(log)
    assert (sent(), agent.results) == (["A"], [("ok", "found")])


def credit(order: int, cents: int = 5000) -> str:
    return send(f"{order}: {cents}")


async def test_a_rule_sees_defaults_and_refuses_what_the_tool_would_convert(kind, log):
    rule = effect(key="credit:{order}", approval="Credit {cents}?", in_doubt="hold")
    agent = scripted(kind, call("credit", 7), call("credit", "007"), call("credit", 7.0))
    agent.build([credit], {"credit": rule})
    question = await held(log)
    assert [question.text for question in await log.list_questions()] == ['Credit "5000"?']
    await log.approve(*question, by="ann")
    await resumed(log)
    assert sent() == ["7: 5000"]
    assert agent.results[1:] == [("failed", "The call was not made: order must be of type integer.")] * 2


async def test_an_effect_inside_a_recorded_tool_causes_a_warning(kind, log):
    @effect(key="inner", name="test.nested_in_a_tool")
    def inner():
        pass

    def outer(order: str) -> None:
        inner()

    scripted(kind, call("outer")).build([outer])
    with pytest.warns(EffectLogWarning, match="no key and no record inside tool.outer.*'unrecorded'"):
        await log.run(talk, "help")


@pytest.mark.parametrize("rule", ["again", None, refund, {"in_doubt": "hold"}])
def test_an_unknown_rule_is_refused(kind, rule):
    with pytest.raises(ConfigurationError, match="a tool's rule is 'hold', 'resend'"):
        scripted(kind).build([plain], {"plain": rule})


async def test_a_rule_cannot_replace_the_options_of_an_effect(kind, log):
    scripted(kind, call("pay")).build([pay], {"pay": "resend"})
    with pytest.raises(RunFailed, match="set the options in the tool's decorator"):
        await log.run(talk, "help")
    assert sent() == []


def test_the_key_of_a_tool_call_needs_a_tool_call():
    with pytest.raises(NotInAttempt, match="outside a tool call"):
        tool_call_key()


# --- several agent runs in one task ---


@durable_task(retry=AT_ONCE)
async def in_another_order(prompts: list[str], names: list[str | None]) -> None:
    first = current_attempt().number == 1
    both = list(zip(prompts, names, strict=True))
    await asyncio.gather(*(CURRENT[0].run(*given) for given in (both if first else reversed(both))))
    if first:
        raise OSError("after the agents")


@pytest.mark.parametrize(("prompts", "names"), [(["A", "B"], [None, None]), (["A", "A"], ["one", "two"])])
async def test_concurrent_runs_keep_their_own_answers(kind, log, prompts, names):
    agent = scripted(kind, call("refund", "$prompt") if names[0] is None else call("plain", "$prompt"))
    agent.build([refund, plain])
    await log.run(in_another_order, prompts, names)
    assert (sorted(sent()), agent.requests) == (prompts, 4)


@pytest.mark.parametrize("name", [None, "one"])
async def test_concurrent_runs_that_look_alike_are_refused(kind, log, name):
    scripted(kind, call("plain")).build([plain])
    with pytest.raises(RunFailed, match="a second time with the same input"):
        await log.run(in_another_order, ["A", "A"], [name, name])


@durable_task(retry=AT_ONCE)
async def one_after_another(prompts: list[str], changing: bool = False, stable: bool = False) -> None:
    for number, prompt in enumerate(prompts):
        chance = fact(f"chance:{number}", uuid.uuid4) if stable else uuid.uuid4()
        await CURRENT[0].run(f"{prompt} {chance}" if changing else prompt)
    if current_attempt().number == 1:
        raise OSError("after the agents")


async def test_the_same_prompt_again_is_refused_because_it_may_be_a_retry(kind, log):
    scripted(kind, call("plain")).build([plain])
    with pytest.raises(RunFailed, match="let the task raise"):
        await log.run(one_after_another, ["help", "more", "help"])
    assert len(SENT) == len(set(SENT)) == 2


async def test_a_prompt_that_changes_between_attempts_calls_no_tool_again(kind, log):
    scripted(kind, call("plain")).build([plain])
    with pytest.raises(RunFailed, match=r"got another prompt or id than in an earlier attempt.*fact"):
        await log.run(one_after_another, ["help"], changing=True)
    assert sent() == ["A"]
    await log.run(one_after_another, ["help"], changing=True, stable=True)
    assert sent() == ["A", "A"]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["pydantic-ai", "langchain"])
async def test_no_fault_at_any_record_repeats_a_call(kind):
    scripted(kind, call("plain") + call("pay"), call("ship")).build([plain, pay, ship])
    report = await run_matrix(talk, "help", faults=("crash", "lost answer"))
    report.raise_if_unsafe()
    assert {result.state for result in report.results} == {"succeeded", "held"}
    assert any("ship" in result.fault for result in report.results)


async def test_a_tool_that_fails_over_stays_with_its_fallback(kind, log):
    def notify(order: str) -> str:
        try:
            return mail(order)
        except ConnectionRefusedError:
            return mail(f"{order} by post")

    LOSE.append(ConnectionRefusedError())
    scripted(kind, [("notify", {"order": "A"})]).build([notify], {"notify": "unrecorded"})
    assert await log.run(talk, "help") == "done"
    (record,) = await log.list_runs()
    mails = {one.key: (one.state, one.requests) for one in record.effects if one.key.startswith("mail:")}
    assert mails == {"mail:A": ("failed", 1), "mail:A by post": ("completed", 1)}


async def test_a_tool_that_goes_on_from_a_doubt_has_it_resent_before_the_model_hears(kind, log):
    def notify(order: str) -> str:
        with suppress(TimeoutError):
            mail(order)
        return effect(key="look", name="tools.look", in_doubt="resend")(lambda: "seen")()

    LOSE.append(TimeoutError())
    scripted(kind, [("notify", {"order": "A"})]).build([notify], {"notify": "unrecorded"})
    assert await log.run(talk, "help") == "done"
    (record,) = await log.list_runs()
    assert [(one.state, one.requests) for one in record.effects if one.key == "mail:A"] == [("completed", 2)]
