"""Runs each demo scenario: enqueues a charge, kills its worker, and lets another worker finish."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import tempfile
import time
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from effectlog.demo import report
from effectlog.demo.processes import PATIENCE, Child, Event, Processes
from effectlog.demo.scenarios import PARTS, Counts, Part
from effectlog.demo.timeline import Outcome, timeline
from effectlog.log import EffectLog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from effectlog.runs.run import Run

_CENTS = 1999


@dataclass(slots=True)
class Scenarios:
    """The setup that every scenario starts with: one store, one destination and two workers."""

    stage: Processes
    log: EffectLog
    url: str
    store: str
    running: contextlib.AsyncExitStack
    workers: list[Child] = field(default_factory=list)

    async def fill(self) -> None:
        """Start workers until there are two, reusing the survivor of the previous scenario."""
        command = (
            "effectlog",
            "worker",
            "effectlog.demo.tasks",
            "effectlog.demo.exit_with_parent",
            "--store",
            self.store,
        )
        new = [await self._started(*command) for _ in range(2 - len(self.workers))]
        for child in new:
            await self.stage.told("a worker serves", _serving(child))
        self.workers += new

    async def _started(self, *command: str) -> Child:
        return await self.running.enter_async_context(self.stage.child(*command))

    def kill(self, child: Child) -> None:
        child.kill()
        self.workers.remove(child)


async def play_all(*, quiet: bool) -> list[Outcome]:
    """Run every scenario in a temporary directory, and print the outcomes unless ``quiet`` is set."""
    began = time.monotonic()
    _end_on_sigterm()
    outcomes: list[Outcome] = []
    async with _set_up() as theatre:
        if not quiet:
            report.opening(theatre.url)
        for number, part in enumerate(PARTS, 1):
            outcomes.append(await _play(part, theatre))
            if not quiet:
                report.played(number, outcomes[-1])
    if not quiet:
        report.verdict(outcomes, time.monotonic() - began)
    return outcomes


@contextlib.asynccontextmanager
async def _set_up() -> AsyncIterator[Scenarios]:
    stage = Processes()
    with tempfile.TemporaryDirectory(prefix="effectlog-demo-") as folder:
        store = str(Path(folder) / "store.db")
        # The stack exits first, so no process has a file open when the directory is removed.
        async with contextlib.AsyncExitStack() as running:
            log = await running.enter_async_context(EffectLog(store))
            destination = ("effectlog.demo.destination", str(Path(folder) / "destination.db"))
            await running.enter_async_context(stage.child(*destination))
            listening = await stage.told("the destination listens", lambda event: event.name == "listening")
            yield Scenarios(stage, log, listening.facts["url"], store, running)


def _end_on_sigterm() -> None:
    """Make SIGTERM stop the demo and all its child processes, as Ctrl-C does."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    if task is None:
        return
    try:
        loop.add_signal_handler(signal.SIGTERM, task.cancel)
    except NotImplementedError:  # The Windows event loop does not support signal handlers.
        signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(task.cancel))


async def _play(part: Part, theatre: Scenarios) -> Outcome:
    stage, url = theatre.stage, theatre.url
    await theatre.fill()
    run = await theatre.log.enqueue(part.task, f"{url}{part.path}", part.order, _CENTS)
    sent = await stage.told("a worker sends the charge", _about(part, "send"))
    await stage.told("the destination accepts it", _about(part, "accepted"))
    if part.killed_after == "completed":
        await _completed(run)
    theatre.kill(sent.child)
    await run.result(timeout=PATIENCE)
    record = await run.record()
    seen = await asyncio.to_thread(_get_json, f"{url}/counts/{part.order}")
    counts = Counts(len(record.attempts), seen["requests"], seen["effects"])
    told = [event for event in stage.events if event.facts.get("order") == part.order]
    return Outcome(part, counts, timeline(told, sent, record))


def _serving(child: object) -> Callable[[Event], bool]:
    return lambda event: event.name == "serving" and event.child is child


def _about(part: Part, name: str) -> Callable[[Event], bool]:
    return lambda event: event.name == name and event.facts.get("order") == part.order


async def _completed(run: Run[Any]) -> None:
    """Wait until the effect's result is in the journal, where a crash can no longer lose it."""
    async with asyncio.timeout(PATIENCE):
        while not any(effect.finished_at for effect in (await run.record()).effects):  # noqa: ASYNC110 - poll
            await asyncio.sleep(0.001)


def _get_json(url: str) -> Any:
    with urllib.request.urlopen(url, timeout=PATIENCE) as answer:  # noqa: S310 - our own http URL
        return json.load(answer)
