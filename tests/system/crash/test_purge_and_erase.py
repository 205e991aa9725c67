"""Danger: a kill between a run's deletion and its key's replacement frees the key, or strands a child."""

import asyncio
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import purged_shop
import pytest
from support.on_each_store import log, store
from support.terminal import Terminal

from effectlog import join

__all__ = ["log", "store"]


@pytest.mark.slow
async def test_a_killed_purge_or_erase_frees_no_key_and_its_repeat_finishes(log, store, tmp_path):
    terminal, ledger = Terminal(tmp_path, store), tmp_path / "ledger"
    shutil.copy(purged_shop.__file__, tmp_path)
    erase = "erase", "--correlation", "ann", "--yes"
    rounds = (
        (("worker", "json", "--retention", "1s"), ("purge", "--older-than", "0s")),
        (erase, erase),
    )

    async def order(names):
        # With the same label, the erase would begin with the keys of the purge's round.
        task = purged_shop.order.with_options(correlation_id="ann" if names[0].startswith("1") else "bob")
        await join(await log.enqueue_many(task, [(str(ledger), name) for name in names]))

    with ExitStack() as running:
        for _ in range(2):
            worker = terminal.start("worker", "purged_shop", "--log-level", "error")
            running.callback(worker.communicate)
            running.callback(worker.kill)
        for number, (killed, again) in enumerate(rounds):
            await order(names := [f"{number}{one}" for one in range(10)])
            names += [f"child-{name}" for name in names]
            dying = subprocess.Popen([sys.executable, purged_shop.__file__, *killed], env=terminal.env)
            running.enter_context(dying)
            running.callback(dying.kill)
            while dying.poll() is None:
                await order(names)
                await asyncio.sleep(0.02)
            assert dying.returncode == -signal.SIGKILL
            await order(names)
            left = await log.list_runs()
            assert len(left) >= 10
            assert all(run.effects for run in left)
            assert killed != erase or {run.parent_id for run in left} == {None}
            assert terminal.inside(*again).code == 0
            await order(names)
            assert not await log.list_runs()
    assert list(Counter(ledger.read_text().split()).values()) == [1] * 40
