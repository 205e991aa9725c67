"""A result could not be stored: the message names only ``retry``, after which every attempt fails the
same."""

from __future__ import annotations

import asyncio
import io
import re
import threading
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from effectlog import Applied, EncodingError, Retry, RunFailed, durable_task, effect
from effectlog.cli.main import command_line

if TYPE_CHECKING:
    from effectlog import EffectLog

caught: list[EncodingError] = []


@effect(key="odd one")
def odd() -> Any:
    return threading.Lock()


@durable_task(retry=Retry(delay=0.0))
def looks() -> str:
    try:
        return str(odd())
    except EncodingError as error:
        caught.append(error)
        raise


@durable_task(retry=Retry(delay=0.0))
def returns_a_file() -> Any:
    return io.BytesIO()


async def test_what_helps_is_named_first_the_first_time_and_on_every_replay(log: EffectLog) -> None:
    caught.clear()
    run = await log.enqueue(looks)
    async with log.worker():
        for _ in range(2):
            with pytest.raises(RunFailed) as failed:
                await run.result(10)
            text = str(failed.value)
            remedy = f"'effectlog resolve {run.id} 'odd one' --applied JSON --by YOU'"
            assert text.count(remedy) == 1
            assert "_thread.lock can't be stored" in text
            assert text.index(remedy) < text.index(f"once that is done, 'effectlog retry {run.id} --store ")
            command = ["show", run.id, "--store", log.run_service.engine.store.name]
            shown = await asyncio.to_thread(CliRunner().invoke, command_line, command)
            assert re.search(
                rf"could not be stored:\n +effectlog resolve {run.id} 'odd one' --applied JSON .*\n"
                rf"(.*\n)*.* effectlog retry {run.id}",
                shown.output,
            ), shown.output
            await run.retry()
            assert (await run.record()).effects[0].requests == 1
        with pytest.raises(RunFailed):
            await run.result(10)
        assert len({str(error) for error in caught}) == 1
        await log.resolve(run.id, "odd one", Applied("by hand"), by="ann")
        await run.retry()
        assert await run.result(10) == "by hand"


async def test_a_tasks_own_result_has_to_be_mended_first(log: EffectLog) -> None:
    run = await log.enqueue(returns_a_file)
    async with log.worker():
        with pytest.raises(
            RunFailed, match=r"use its content or its path; once that is done, 'effectlog retry"
        ):
            await run.result(10)
