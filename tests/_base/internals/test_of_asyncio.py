"""Danger: asyncio renames a local variable, and a loop's main task is no longer found."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from effectlog._base.internals.of_asyncio import main_task


def until_complete(coroutine):
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(coroutine)


@pytest.mark.parametrize("run", [asyncio.run, until_complete])
def test_the_main_task_is_found_from_itself_and_from_another(run) -> None:
    async def other():
        return main_task()

    async def main():
        return asyncio.current_task(), main_task(), await asyncio.create_task(other())

    with ThreadPoolExecutor(1) as thread:  # As a sync body, and it leaves this thread's loop alone.
        itself, *found = thread.submit(run, main()).result()
        assert found == [itself, itself]
        assert thread.submit(main_task).result() is None
