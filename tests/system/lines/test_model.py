"""Danger: in some mix of retries, waits, cancels and two workers, a run passes another or stays stuck."""

import random
from dataclasses import dataclass, field

import pytest
from support.chats import Chats
from support.moved_time import HOUR
from support.polling import eventually

from effectlog import Applied

KINDS = ["plain"] * 3 + ["fail", "retry", "sleep", "signal", "approval", "doubt"]


@dataclass
class Model:
    """The whole rule: of each chat, only the oldest unfinished run can go on."""

    lines: dict[str, list[str]] = field(default_factory=lambda: {"ann": [], "bob": [], "cy": []})
    unfinished: set[str] = field(default_factory=set)
    stopped: set[str] = field(default_factory=set)
    """The runs that have reached their wait."""
    released: set[str] = field(default_factory=set)
    ends: dict[str, str] = field(default_factory=dict)
    answered: list[str] = field(default_factory=list)

    def end(self, text: str, state: str) -> None:
        self.unfinished.remove(text)
        self.ends[text] = state

    def advance(self) -> None:
        for line in self.lines.values():
            for text in [one for one in line if one in self.unfinished]:
                kind = text.split()[0]
                if kind not in ("plain", "fail") and text not in self.released:
                    self.stopped.add(text)
                    break
                self.stopped.discard(text)
                self.end(text, "failed" if kind == "fail" else "succeeded")
                self.answered += [text] * (kind != "fail")


class Schedule:
    """Takes each step in the store and in the model."""

    def __init__(self, log, clock, seed):
        self.log, self.clock, self.random = log, clock, random.Random(seed)
        self.chats, self.model, self.runs = Chats(), Model(), {}

    async def enqueue(self):
        for _ in range(self.random.randint(1, 4)):
            chat, text = (
                self.random.choice([*self.model.lines]),
                f"{self.random.choice(KINDS)} {len(self.runs)}",
            )
            (self.runs[text],) = await self.chats.line(self.log, text, chat=chat)
            self.model.lines[chat].append(text)
            self.model.unfinished.add(text)

    async def cancel(self):
        for text in self.some(self.model.unfinished):
            await self.runs[text].cancel()
            self.model.end(text, "cancelled")

    async def retry(self):
        """A run that has begun would bring its own wait back, which other tests cover."""
        cancelled = {text for text, end in self.model.ends.items() if end == "cancelled"}
        for text in self.some(cancelled - self.model.stopped):
            await self.runs[text].retry()
            del self.model.ends[text]
            self.model.unfinished.add(text)

    async def decide(self):
        waiting = self.model.stopped & self.model.unfinished - self.model.released
        for text in self.some({one for one in waiting if not one.startswith(("retry", "sleep"))}):
            run_id = self.runs[text].id
            if text.startswith("signal"):
                await self.log.send(run_id, "go", None, by="Ada")
            elif text.startswith("approval"):
                await self.log.approve(run_id, "refund", by="Ada")
            else:
                await self.log.resolve(run_id, "wire", Applied(None), by="Ada")
            self.model.released.add(text)

    async def wait(self):
        self.model.released |= {one for one in self.model.stopped if one.startswith(("retry", "sleep"))}
        self.clock.advance(2 * HOUR)

    def some(self, texts):
        return self.random.sample(sorted(texts), min(1, len(texts)))

    async def compare(self):
        self.model.advance()

        async def states():
            runs = {run.id: run for run in await self.log.list_runs(values=False, limit=1000)}
            return {text: runs[run.id] for text, run in self.runs.items()}

        def agrees(runs):
            ends = {text: run.state for text, run in runs.items() if run.state.ended}
            has_begun = self.model.stopped <= set(self.chats.begun)
            return ends == self.model.ends and has_begun and all(map(is_at_rest, runs.values()))

        def is_at_rest(run):
            return run.state.settled or (
                run.state != "running" and run.due_at.timestamp() > self.clock.wall()
            )

        await eventually(states, agrees, timeout=60)
        assert set(self.chats.begun) == self.model.stopped | {
            text for text, end in self.model.ends.items() if end != "cancelled"
        }
        for line in self.model.lines.values():
            of_line = [[text for text in side.answered if text in line] for side in (self.chats, self.model)]
            assert of_line[0] == of_line[1]


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-[0-3]", "postgres-[01]")
@pytest.mark.parametrize("seed", range(30))
async def test_a_random_schedule_agrees_with_the_model(log, clock, seed):
    play = Schedule(log, clock, seed)
    steps = [play.enqueue, play.enqueue, play.cancel, play.retry, play.decide, play.decide, play.wait]
    async with clock.log() as other, log.worker(concurrency=2), other.worker(concurrency=2):
        for step in play.random.choices(steps, k=40):
            await step()
            await play.compare()
        while play.model.unfinished:
            for step in (play.decide, play.wait):
                await step()
                await play.compare()
    assert play.chats.answered
