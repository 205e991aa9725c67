"""Danger: a tool that is a task with ``key=`` acts again for each agent run that calls it."""

import pytest
from support.polling import eventually
from support.scripted_agents import KINDS, scripted, talk, twice

from effectlog import EffectLog, RunFailed, durable_task, effect

SENT = []


class NotPaid(Exception):
    pass


@effect(key="refund", final=NotPaid)
def send_refund(order: str) -> str:
    SENT.append(order)
    if order == "unpaid":
        raise NotPaid("it was never paid")
    return "refunded"


@durable_task(key="refund:{order}")
def refund(order: str) -> str:
    """Refund the order."""
    return send_refund(order)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("order", "heard"), [("paid", "refunded"), ("unpaid", "it was never paid")])
async def test_all_agent_runs_share_the_run_of_the_tasks_key(tmp_path, kind, order, heard):
    SENT.clear()
    script = scripted(kind, [("refund", {"order": "$prompt"})]).build([refund])
    async with EffectLog(tmp_path / "runs.db") as log:
        await log.run(talk, order)
        await log.run(twice, order)
    assert [order] == SENT
    assert [text for _, text in script.ever_heard] == [heard]


@durable_task(name="approved_refund", key="refund:{order}")
@effect(key="refund", approval="Refund {order}?")
def approved_refund(order: str) -> str:
    """Refund the order."""
    SENT.append(order)
    return "refunded"


@pytest.mark.parametrize("children", [False, True])
async def test_a_cancel_leaves_the_tasks_approval_open_or_uses_up_its_key(tmp_path, children):
    """The reason why agents.md advises a plain effect where customers can stop the agent."""
    SENT.clear()
    scripted("pydantic-ai", [("approved_refund", {"order": "$prompt"})]).build([approved_refund])
    async with EffectLog(tmp_path / "runs.db") as log, log.worker():
        run = await log.enqueue(talk, "paid")
        await eventually(log.list_questions)
        await run.cancel(children=children)
        assert len(await log.list_questions()) == (not children)
        if children:
            with pytest.raises(RunFailed, match="RunCancelled"):
                await log.run(talk, "paid")
    assert not SENT
