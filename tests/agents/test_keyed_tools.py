"""Danger: a tool that is a task with ``key=`` acts again for each agent run that calls it."""

import pytest
from support.scripted_agents import KINDS, scripted, talk, twice

from effectlog import EffectLog, durable_task, effect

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
