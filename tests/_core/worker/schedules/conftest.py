"""A log whose clock the test moves: workers come and go, and hours pass between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually

from effectlog import EffectLog, RunState, ScheduleRecord, Task
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock


class Days:
    """A store through days in which workers are now there and now not."""

    def __init__(self, log: EffectLog, clock: MovableClock) -> None:
        self.log = log
        self.clock = clock

    async def schedule(self, task: Task[..., Any, Any]) -> ScheduleRecord:
        (found,) = [one for one in await self.log.list_schedules() if one.task == task.spec.name]
        return found

    async def work(self, task: Task[..., Any, Any]) -> ScheduleRecord:
        """Let a worker open, make what is due, execute it, and leave."""

        async def caught_up() -> bool:
            schedule = await self.schedule(task)
            return schedule.next_at.timestamp() > self.clock.wall() and not await self.open()

        async with asyncio.timeout(20), self.log.worker(tasks=[task]):
            await eventually(caught_up)
        return await self.schedule(task)

    async def open(self) -> list[RunState]:
        """The states of the runs that somebody will go on with."""
        return [run.state for run in await self.log.list_runs() if not run.state.settled]

    def set(self, moment: datetime) -> None:
        """Let time pass, or step the wall clock back."""
        seconds = moment.timestamp() - self.clock.wall()
        if seconds < 0:
            self.clock.step_wall(seconds)
        else:
            self.clock.advance(seconds)


@pytest.fixture(autouse=True)
def _nobody_else_follows_them(own_schedules: None) -> None:
    """Every test here declares schedules."""


@pytest.fixture
async def days(tmp_path: Path, movable_clock: MovableClock) -> AsyncIterator[Days]:
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=movable_clock)) as log:
        yield Days(log, movable_clock)
