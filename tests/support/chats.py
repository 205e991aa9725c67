"""An ordered task whose turns a test can stop in each way that a run can be unfinished."""

from __future__ import annotations

from typing import Any

from effectlog import EffectLog, Retry, Run, RunRecord, durable_task, effect, signal, sleep
from effectlog._core.decorators.registry import _tasks
from support.polling import eventually

HOUR = 3600


@signal(key="go")
async def go() -> None:
    raise NotImplementedError


@effect(key="refund", approval="Refund?")
async def refund() -> None: ...


@effect(key="wire", in_doubt="hold")
async def wire() -> None:
    raise TimeoutError


class Chats:
    """``turn(chat, text)`` notes when its body begins and ends. A text such as "sleep 2" first does that."""

    def __init__(self, **options: Any) -> None:
        self.begun: list[str] = []
        self.answered: list[str] = []
        self.mended = False
        self.deploy(**options)

    def deploy(self, **options: Any) -> None:
        """Declare the task, in place of its earlier declaration."""
        _tasks.specs.pop("turn", None)
        _tasks._known.pop("turn", None)
        options = {"name": "turn", "concurrency_key": "{chat}", "ordered": True} | options
        retry = Retry(max_attempts=9, delay=HOUR, max_delay=HOUR, give_up_on=LookupError)

        @durable_task(retry=retry, **options)
        async def turn(chat: str, text: str) -> str:
            self.begun.append(text)
            match text.partition(" ")[0]:
                case "retry" if self.begun.count(text) == 1:
                    raise ConnectionError
                case "fail" if not self.mended:
                    raise LookupError
                case "sleep":
                    await sleep("sleep", HOUR)
                case "signal":
                    await go()
                case "approval":
                    await refund()
                case "doubt":
                    await wire()
            self.answered.append(text)
            return text

        self.turn = turn

    async def line(self, log: EffectLog, *texts: str, chat: str = "ann") -> list[Run[str]]:
        return [await log.enqueue(self.turn, chat, text) for text in texts]


async def in_line(run: Run[Any]) -> RunRecord:
    """Wait until the run is parked behind an older one."""
    return await eventually(run.record, lambda found: found.waiting and found.waiting.key == "line")
