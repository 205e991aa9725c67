"""Danger: a schedule that somebody stopped runs after the next deploy, or is stopped and nobody knows."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from _core.worker.schedules.conftest import Days
from support.polling import reported
from support.terminal import Terminal

from effectlog import ConfigurationError, EffectLog, durable_task

ran: list[datetime] = []


@pytest.fixture
def billing() -> Any:
    @durable_task(name="billing", every=timedelta(hours=1))
    async def bill(tick: datetime) -> None:
        ran.append(tick)

    return bill


def at(hour: float) -> datetime:
    return datetime(2027, 3, 1, tzinfo=UTC) + timedelta(hours=hour)


async def test_it_stays_paused_over_a_deploy_and_goes_on_from_now(days: Days, billing: Any) -> None:
    ran.clear()
    days.set(at(0.5))
    await days.work(billing)
    await days.log.pause(billing)
    days.set(at(3.01))
    async with days.log.worker(tasks=[billing]):
        assert (await days.schedule(billing)).paused
    assert ran == []
    await days.log.resume("billing")
    resumed = await days.work(billing)
    assert (resumed.paused, resumed.next_at, ran) == (False, at(4), [])
    days.set(at(4.01))
    await days.work(billing)
    assert ran == [at(4)]


async def test_a_resume_loses_no_tick_that_is_due(days: Days, billing: Any) -> None:
    ran.clear()
    days.set(at(0.5))
    await days.work(billing)
    days.set(at(1.001))
    await days.log.resume(billing)
    await days.work(billing)
    assert ran == [at(1)]


async def test_a_task_without_a_schedule_can_not_be_paused(days: Days, billing: Any) -> None:
    await days.work(billing)
    with pytest.raises(ConfigurationError, match=r"task biling has no schedule .* tasks: billing"):
        await days.log.pause("biling")


@pytest.fixture
async def terminal(tmp_path: Path, billing: Any) -> Terminal:
    terminal = Terminal(tmp_path)
    async with EffectLog(terminal.store) as log, log.worker(tasks=[billing]):
        pass
    return terminal


async def test_the_command_line_lists_pauses_and_resumes(terminal: Terminal) -> None:
    listed = terminal.inside("schedules")
    assert "billing" in listed.out
    assert "3600 s" in listed.out
    assert terminal.inside("pause", "billing").out == "the schedule of billing is paused\n"
    assert "paused" in terminal.inside("schedules").out
    assert "billing is paused: 'effectlog resume billing'" in terminal.inside("runs", "--task", "billing").err
    (record,) = json.loads(terminal.inside("schedules", "--json").out)
    assert (record["task"], record["expression"], record["paused"]) == ("billing", "every 3600 s", True)
    assert terminal.inside("resume", "billing").code == 0
    assert not json.loads(terminal.inside("schedules", "--json").out)[0]["paused"]
    assert "makes the next run in" in terminal.inside("runs", "--task", "billing").err
    assert terminal.inside("pause", "nothing").code == 1


async def test_doctor_names_a_schedule_that_nobody_executes(terminal: Terminal, billing: Any) -> None:
    found = terminal.inside("doctor")
    assert found.code == 1
    assert "schedule of billing" in found.out
    async with EffectLog(terminal.store) as log:
        async with log.worker(tasks=[billing]):
            await reported(log)
            assert terminal.inside("doctor").code == 0
        await log.pause(billing)
    paused = terminal.inside("doctor")
    assert paused.code == 0, "a paused schedule needs nobody"
    assert "paused schedules  billing\n" in paused.out
