"""Danger: pydantic-ai changes what an engine has to do. Its own suite for engines says so."""

import sqlite3
import uuid
from contextlib import closing

import pytest

pytest.importorskip("pydantic_ai.durable_exec.conformance")

from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from effectlog import Retry, RunFailed, durable_task
from effectlog.agents.pydantic_ai import EffectlogDurability

CELL = {}


@durable_task(retry=Retry(max_attempts=1))
async def cell(prompt: str) -> None:
    """Fails at its end, so that a retry recovers it."""
    try:
        CELL["output"] = (await CELL["agent"].run(prompt)).output
    except Exception as error:
        CELL["output"] = error
    raise OSError("as if it had crashed")


class Engine:
    name = "effectlog"

    def __init__(self, log, path):
        self.log, self.path = log, path

    def durability(self):
        return EffectlogDurability()

    async def run(self, agent, prompt):
        CELL["agent"] = agent
        self.call = cell.with_options(idempotency_key=uuid.uuid4().hex), prompt
        return await self._execute()

    async def recover(self, run, *, after=None):
        if after is not None:
            with closing(sqlite3.connect(self.path)) as connection, connection:
                lost = [(run.id, key) for key in run.units[after:]]
                connection.executemany(
                    "DELETE FROM effectlog_effects WHERE run_id = ? AND effect_key = ?", lost
                )
        await (await self.log.get_run(run.id)).retry()
        return await self._execute()

    async def _execute(self):
        with pytest.raises(RunFailed, match="as if it had crashed") as raised:
            await self.log.run(*self.call)
        record = await (await self.log.get_run(raised.value.run_id)).record()
        done = [one.key for one in record.effects if one.state == "completed"]
        failed = [one.key for one in record.effects if one.state != "completed"]
        return EngineRun(record.id, CELL.pop("output"), done, failed=failed)


class TestTheFrameworksSuite(DurableEngineSuite):
    @pytest.fixture
    def engine(self, log, tmp_path):
        yield Engine(log, tmp_path / "runs.db")
        CELL.clear()
