"""Danger: a guard in front of effectlog decides otherwise on replay, and a call is sent under a new key."""

import pytest
from support.scripted_agents import held, resumed, scripted, twice

from effectlog import current_attempt, durable_task, effect
from effectlog._core.effects.determinism import divergence
from effectlog.agents import tool_call_key

SENT = []


@pytest.fixture(autouse=True)
def _nothing_sent():
    SENT.clear()


def plain(order: str) -> str:
    SENT.append(order)
    return "paid"


@effect(key="pay:{order}")
def keyed(order: str) -> str:
    return plain(order)


@effect(key=tool_call_key, approval="Pay {order}?", approval_if=lambda order: False)
def small(order: str) -> str:
    return plain(order)


@durable_task
def task(order: str) -> str:
    return keyed(order)


def guarded(kind, tool, decisions, rules=None):
    """The model orders A, then B. ``decisions`` maps (attempt, order) to another order, or None to block."""
    script = scripted(kind, *([(tool.__name__, {"order": order})] for order in "AB"))

    def decide(arguments):
        order = decisions.get((min(current_attempt().number, 2), arguments["order"]), arguments["order"])
        return order and {"order": order}

    if kind == "pydantic-ai":
        from pydantic_ai.capabilities import AbstractCapability

        class Guard(AbstractCapability):
            async def wrap_tool_execute(self, ctx, *, args, handler, **more):
                return await handler(decide(args)) if decide(args) else "blocked"
    else:
        from langchain.agents.middleware import AgentMiddleware
        from langchain_core.messages import ToolMessage

        class Guard(AgentMiddleware):
            def wrap_tool_call(self, request, handler):
                if args := decide(request.tool_call["args"]):
                    return handler(request.override(tool_call=request.tool_call | {"args": args}))
                return ToolMessage("blocked", tool_call_id=request.tool_call["id"])

            async def awrap_tool_call(self, request, handler):
                result = self.wrap_tool_call(request, handler)
                return result if isinstance(result, ToolMessage) else await result

    return script.build([tool], rules, outer=[Guard()])


@pytest.mark.parametrize("tool", [plain, keyed, small, task], ids=lambda tool: tool.__name__)
@pytest.mark.parametrize(("answer", "sent"), [("approve", ["B", "A"]), ("reject", ["B"])])
async def test_a_new_call_in_a_passed_step_needs_approval(kind, log, tool, answer, sent):
    agent = guarded(kind, tool, {(1, "A"): None})
    asked = await held(log, twice)
    (question,) = await log.list_questions()
    assert "Applied: " in question.text
    assert tool is task or f"/1.1/{tool.__name__}? An earlier attempt passed this step" in question.text
    assert SENT == ["B"]
    await getattr(log, answer)(*asked, by="ann")
    assert (await resumed(log, twice), SENT, agent.requests) == ("done", sent, 3)


async def test_a_harmless_call_needs_none(kind, log):
    guarded(kind, plain, {(1, "A"): None}, {"plain": "resend"})
    await log.run(twice, "help")
    assert SENT == ["B", "A"]


@pytest.mark.parametrize(("attempt", "sent"), [(1, ["less", "B"]), (2, ["A", "B"])])
async def test_a_call_whose_arguments_are_changed_once_keeps_its_record(kind, log, attempt, sent):
    guarded(kind, plain, {(attempt, "A"): "less"}).fails_at = {2}
    await log.run(twice, "help")
    assert sent == SENT


async def test_the_next_call_needs_approval_if_a_call_that_was_made_is_blocked_now(kind, log):
    guarded(kind, plain, {(2, "A"): None}).fails_at = {2}
    await log.reject(*await held(log), by="ann")
    await resumed(log)
    assert SENT == ["A"]


async def test_a_new_run_in_a_passed_step_needs_approval_if_a_later_call_has_acted(kind, log):
    def queues(order: str) -> str:
        return log.sync.enqueue(task.with_options(idempotency_key=tool_call_key()), order).id

    guarded(kind, queues, {(1, "A"): None}, {"queues": "unrecorded"})
    asked = await held(log, twice)
    assert len(await log.list_runs(task=task)) == 1
    await log.approve(*asked, by="ann")
    assert (await resumed(log, twice), len(await log.list_runs(task=task))) == ("done", 2)


@pytest.mark.parametrize(("answer", "runs"), [("approve", 1), ("reject", 0)])
async def test_a_new_run_in_a_passed_step_needs_approval_if_no_later_call_has_acted(kind, log, answer, runs):
    def queues(order: str) -> str:
        return order == "A" and log.sync.enqueue(task.with_options(idempotency_key=tool_call_key()), order).id

    agent = guarded(kind, queues, {(1, "A"): None}, {"queues": "unrecorded"})
    asked = await held(log, twice)
    (question,) = await log.list_questions()
    assert "An earlier attempt passed this step" in question.text
    assert not await log.list_runs(task=task)
    await getattr(log, answer)(*asked, by="ann")
    assert await resumed(log, twice) == "done"
    assert (len(await log.list_runs(task=task)), agent.requests) == (runs, 3)


async def test_a_run_that_exists_needs_no_approval(kind, log):
    async def queues(order: str) -> str:
        return order == "A" and (await log.enqueue(task.with_options(idempotency_key=order), order)).id

    await log.enqueue(task.with_options(idempotency_key="A"), "A")
    guarded(kind, queues, {(1, "A"): None}, {"queues": "unrecorded"})
    assert (await log.run(twice, "help"), len(await log.list_runs(task=task))) == ("done", 1)


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(divergence, "_BEFORE_ASKING", 0.05)  # A framework's own tasks look like work.


@pytest.mark.parametrize("tool", [plain, keyed], ids=lambda tool: tool.__name__)
async def test_another_way_is_held_at_the_tool_call_and_not_at_the_model_request(kind, log, tool):
    guarded(kind, tool, {(2, "A"): None}).fails_at = {2}
    run_id, key = await held(log)
    assert key.endswith(("/2.1/plain", "pay:B"))
    await log.reject(run_id, key, by="ann")
    assert await resumed(log) == "done"
    assert SENT == ["A"]
