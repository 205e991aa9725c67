"""Danger: each run waits for the next one in a ring, all look healthy, and none ever goes on."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.polling import eventually

from effectlog import EffectLog, Retry, Run, RunFailed, RunState, current_log, durable_task
from effectlog._core.effects import children as wait
from effectlog._core.execution import execute_attempt
from effectlog._tools.doctor.examination import examine
from effectlog.cli.main import command_line


@durable_task(name="waits.for.another", retry=Retry(max_attempts=1))
async def waits_for(other: str) -> str:
    return await (await current_log().find_run(waits_for, other)).result()


async def ring(log: EffectLog, names: str) -> list[Run[str]]:
    others = dict(zip(names, names[1:] + names[0], strict=True))
    return [
        await log.enqueue(waits_for.with_options(idempotency_key=name), other)
        for name, other in others.items()
    ]


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "runs.db")
    return str(request.getfixturevalue("postgres_database"))


@pytest.mark.parametrize("names", ["AB", "ABCD"])
async def test_the_ring_is_refused_however_close_together_they_begin(url: str, names: str) -> None:
    async with EffectLog(url) as log, EffectLog(url) as other:
        runs = await ring(log, names)
        async with log.worker(), other.worker():  # They begin at one moment, in two workers.
            ends = await asyncio.gather(*(run.result(20) for run in runs), return_exceptions=True)
    assert all(isinstance(end, RunFailed) for end in ends), ends
    assert any("none of them would ever end" in str(end) for end in ends)


async def test_a_ring_whose_workers_died_before_they_saw_it_is_named(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def sees_none(*_: object) -> list[str]:
        return []

    with monkeypatch.context() as killed:
        killed.setattr(wait, "ring_of", sees_none)
        killed.setattr(execute_attempt, "break_ring", sees_none)
        async with EffectLog(url) as log:
            first, second = await ring(log, "AB")
            async with log.worker(), asyncio.timeout(20):

                async def run_states():
                    return {(await run.record()).state for run in (first, second)}

                await eventually(run_states, lambda states: states == {RunState.WAITING})
    async with EffectLog(url) as log:
        found = await examine(log.run_service, timedelta(days=7))
        assert set(found.ring) == {first.id, second.id}
        assert any("wait for each other" in problem for problem in found.problems)
        shown = await asyncio.to_thread(CliRunner().invoke, command_line, ["show", first.id, "--store", url])
        key = found.run_keys[second.id]
        assert f"deadlocked: run {second.id} ({key}) waits for this one" in shown.output
