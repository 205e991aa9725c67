"""Danger: an agent in another agent's tool repeats its calls, gets another's answers, or loses its usage."""

import asyncio

import pytest
from support.allowed_warnings import allows
from support.scripted_agents import AT_ONCE, CURRENT, held, resumed, scripted, talk, twice

from effectlog import EffectLogWarning, current_attempt, durable_task, operation_id

ASK = [("delegate", {})]
UNRECORDED = {"delegate": "unrecorded"}


@pytest.fixture(params=["pydantic-ai", "langchain"])
def kind(request):
    return request.param


def payer(kind, **options):
    paid = []

    async def pay() -> None:
        paid.append(operation_id())

    return scripted(kind, [("pay", {})], **options).build([pay]), paid


async def test_an_agent_in_a_recorded_tool_causes_one_warning_at_that_tool(kind, log):
    inner, _ = payer(kind)

    async def delegate() -> str:
        return await inner.run("a part")

    scripted(kind, ASK, ASK).build([delegate])
    with pytest.warns(EffectLogWarning, match="records nothing.*{'delegate': 'unrecorded'}") as caught:
        await log.run(talk, "help")
    assert [(one.filename, one.lineno) for one in caught] == [(__file__, delegate.__code__.co_firstlineno)]


async def test_the_same_question_twice_is_two_runs_which_survive_a_models_error(kind, log):
    inner, paid = payer(kind, fails_at={4})

    async def delegate() -> str:
        return await inner.run("a part")

    scripted(kind, ASK, ASK).build([delegate], UNRECORDED)
    assert await log.run(talk, "help") == "done"
    assert (len(paid), len(set(paid)), inner.requests) == (2, 2, 5)


async def test_concurrent_delegates_keep_their_records_in_any_order(kind, log):
    inner, paid = payer(kind)
    first_done = {1: asyncio.Event(), 2: asyncio.Event()}

    async def delegate(first_in: int) -> None:
        attempt = current_attempt().number
        if attempt != first_in:
            await first_done[attempt].wait()
        await inner.run("a part")
        first_done[attempt].set()

    scripted(kind, [("delegate", {"first_in": one}) for one in (1, 2)]).build([delegate], UNRECORDED)
    await log.run(twice, "help")
    assert (len(paid), inner.requests) == (2, 4)


@allows("caught-doubt")
async def test_a_delegate_that_failed_halfway_is_not_repeated_without_approval(kind, log):
    inner, paid = payer(kind, fails_at={2})

    async def delegate() -> str:
        try:
            return await inner.run("a part")
        except OSError:
            return "try again"

    scripted(kind, ASK, ASK).build([delegate], UNRECORDED)
    await log.reject(*await held(log), by="ann")
    assert (await resumed(log), len(paid)) == ("done", 1)


USED = []


@durable_task(retry=AT_ONCE)
async def metered() -> None:
    USED.append((await CURRENT[0].agent.run("help")).usage)
    if current_attempt().number == 1:
        raise OSError("after the agent")


@pytest.mark.filterwarnings("ignore:agent 'support' records nothing")
@pytest.mark.parametrize("rule", ["hold", "unrecorded"])
async def test_a_replay_reports_the_same_usage(log, rule):
    inner = scripted("pydantic-ai").build()
    from pydantic_ai import RunContext

    async def delegate(ctx: RunContext) -> str:
        return (await inner.agent.run("a part", usage=ctx.usage)).output

    outer = scripted("pydantic-ai", ASK * 2, ASK).build([delegate], {"delegate": rule})
    USED.clear()
    await log.run(metered)
    assert [(await outer.agent.run("help")).usage] * 2 == USED
    assert USED[0].requests == 6
