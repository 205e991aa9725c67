"""An agent that was written for 0.6, and whose model answers 429: ``troubled_agents.py KIND CASE ...``.

For each case it prints the run's state, the model's requests, the other effects, and whether a doubt is left.
A case ends in ``:begin`` to stop while its model is down, and in ``:end`` to go on with that run.
"""

import asyncio
import sys
from pathlib import Path

from effectlog import NotApplied, Retry, durable_task, effect
from effectlog.agents import tool_call_key

sys.path.insert(0, str(Path(__file__).parents[2]))

from support.model_server import agent_of, model_server, sdk_model
from support.moved_time import HOUR, MINUTE, MovedTime

KIND, *CASES = sys.argv[1:]
OUTAGES = {"withheld": 10 * MINUTE, "held": 2 * HOUR}
applied: list[str] = []


@effect(key=tool_call_key, in_doubt="hold")
def refund() -> str:
    """Refund the order."""
    applied.append("refund")
    return "refunded"


async def play(case: str, stage: str) -> str:
    (folder := Path(case)).mkdir(exist_ok=True)
    clock = MovedTime(str(folder / "runs.db"), folder)
    with model_server(clock.wall) as server:
        agent = agent_of(KIND, sdk_model(KIND, "anthropic", server).model, [refund], name="first")

        @durable_task(name=case, key="ticket", retry=Retry.patient(jitter=0))
        async def answer() -> str:
            return await agent()

        if stage == "begin":
            server.go_down("429", OUTAGES[case])
        async with clock.log() as log:
            run = await log.enqueue(answer)
            async with log.worker(tasks=[answer]):
                await clock.work(log, OUTAGES[case] if stage == "begin" else 6 * MINUTE)
                if stage == "end" and (await run.record()).state == "held":
                    applied.append("resolved")
                    await log.resolve(run.id, (await log.list_doubts())[0].effect.key, NotApplied(), by="Ada")
                    await clock.work(log)
            doubt = ["doubt"] * bool(await log.list_doubts())
            return " ".join([(await run.record()).state, str(len(server.requests)), *applied, *doubt])


for one in CASES:
    applied.clear()
    print(f"{one}: {asyncio.run(play(*one.split(':')))}")
