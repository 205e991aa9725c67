"""Agents that were written for 0.6, and whose model has troubles: ``troubled_agents.py KIND CASE ...``.

For each case it prints the run's state, the model's requests, the other effects, and whether a doubt is left.
A case ends in ``:begin`` to stop while its model is down, and in ``:end`` to go on with that run.
"""

import asyncio
import sys
import warnings
from contextlib import suppress
from pathlib import Path

from effectlog import NotApplied, Retry, RunFailed, durable_task, effect
from effectlog.agents import tool_call_key

sys.path.insert(0, str(Path(__file__).parents[2]))

from support.model_server import agent_of, agent_with_mcp, model_server, sdk_model
from support.moved_time import HOUR, MINUTE, MovedTime
from support.polling import eventually

KIND, *CASES = sys.argv[1:]
applied: list[str] = []
agents = {}


@effect(key=tool_call_key, in_doubt="hold")
def refund() -> str:
    """Refund the order."""
    applied.append("refund")
    return "refunded"


@effect(key="{what}", in_doubt="hold", not_applied=ConnectionRefusedError)
async def send(what: str) -> None:
    if what == "receipt" and "refused" not in applied:
        applied.append("refused")
        raise ConnectionRefusedError
    applied.append(what)


@effect(key="give back")
async def give_back() -> None:
    applied.append("undo")


@effect(key="pay", undo=give_back)
async def pay() -> None:
    applied.append("pay")


@durable_task(name="alert")
async def alert(run_id: str, error: str) -> None:
    await send("alert")


async def answer() -> str:
    return await agents["first"]()


async def with_mcp() -> str:
    return await agents["mcp"]()


async def paid_answer() -> str:
    await pay()
    return await answer()


inner = durable_task(name="inner", key="inner")(answer)


async def paid_inner_answer() -> str:
    await pay()
    return await inner()


async def or_apology() -> None:
    try:
        await answer()
    except Exception:
        await send("apology")
    await send("receipt")


async def or_other_agent() -> None:
    try:
        await answer()
    except Exception:
        await agents["second"]()
    await send("receipt")


PATIENT = {"retry": Retry.patient(jitter=0)}
PROGRAMS = {
    # Its task, its options, and the model's trouble with its length. Without a length, it hits one request.
    "default": (answer, {}, "529", HOUR),
    "default-504": (answer, {}, "504", HOUR),
    "caller": (answer, {"retry": "caller"}, "400", 0),
    "patient": (answer, PATIENT, "429", 2 * HOUR),
    "patient-400": (answer, PATIENT, "400", 2 * HOUR),
    "patient-504": (answer, PATIENT, "504", 2 * HOUR),
    "cancel": (answer, PATIENT, "hang", 0),
    "undo": (paid_answer, {"on_failure": "undo"}, "529", HOUR),
    "inner-undo": (paid_inner_answer, {"on_failure": "undo"}, "529", HOUR),
    "given-up-undo": (paid_answer, {"on_failure": "undo", "retry": Retry(give_up_on=Exception)}, "529", HOUR),
    "on-dead": (answer, {"on_dead": alert}, "529", HOUR),
    "apology": (or_apology, {}, "529", 0),
    "other-agent": (or_other_agent, {}, "529", 0),
    "mcp": (with_mcp, PATIENT, "529", 2 * HOUR),
    "withheld": (answer, PATIENT, "429", 10 * MINUTE),
    "held": (answer, PATIENT, "429", 2 * HOUR),
    "billed": (answer, PATIENT, "504", 20 * MINUTE),
}


async def play(case: str, stage: str) -> str:
    body, options, trouble, length = PROGRAMS[case]
    task = durable_task(name=case, key="ticket", **options)(body)
    (folder := Path(case)).mkdir(exist_ok=True)
    clock = MovedTime(str(folder / "runs.db"), folder)
    with model_server(clock.wall) as server:
        model = sdk_model(KIND, "anthropic", server).model
        agents.update({name: agent_of(KIND, model, [refund], name=name) for name in ("first", "second")})
        agents["mcp"] = agent_with_mcp(KIND, sdk_model(KIND, "anthropic", server).model, "resend")
        if stage != "end":
            server.go_down(trouble, length)
            server.next = [] if length else [trouble]
        async with clock.log() as log:
            for _ in range(2 * (case == "caller")):
                with suppress(RunFailed):
                    await task()
            run = await log.enqueue(task)
            async with log.worker(tasks=[task, inner, alert]):
                if case == "cancel":
                    await eventually(server.hanging.is_set)
                    await run.cancel()
                await clock.work(log, {"begin": length, "end": 6 * MINUTE}.get(stage, 3 * HOUR))
                if stage == "end" and (await run.record()).state == "held":
                    applied.append("resolved")
                    await log.resolve(run.id, (await log.list_doubts())[0].effect.key, NotApplied(), by="Ada")
                    await clock.work(log)
            doubt = ["doubt"] * bool(await log.list_doubts())
            return " ".join([(await run.record()).state, str(len(server.requests)), *applied, *doubt])


warnings.showwarning = lambda message, *_: applied.append(str(message).split()[-1])
for one in CASES:
    applied.clear()
    print(f"{one}: {asyncio.run(play(*one.partition(':')[::2]))}")
