"""Danger: the only worker is stopped, its process is still there, its work stands still, and doctor finds
all well."""

from __future__ import annotations

import dataclasses
import time

import pytest
import shop_app
from support.crash_harness import wait_until_stopped
from support.fault_processes import write_locked
from support.platforms import resume, suspend


@pytest.fixture(params=["sqlite", "postgres"])
def stored(request, terminal):
    if request.param == "sqlite":
        return terminal
    return dataclasses.replace(terminal, url=request.getfixturevalue("postgres_database"))


def stop(worker, stored):
    """Not in the middle of a write, which keeps everybody else from the file: that is another story."""
    while True:
        suspend(worker.pid)
        wait_until_stopped(worker.pid)
        if stored.url or not write_locked(stored.folder / "orders.db", 0.02):
            return
        resume(worker.pid)


@pytest.mark.slow
async def test_a_stopped_worker_whose_lease_has_ended_needs_a_person(stored):
    async def reported(log, name):
        """A worker lists itself only after its first claim."""
        engine = log.run_service.engine
        while name not in [row.worker for row in await engine.read(engine.store.workers())]:
            pass

    begun = stored.folder / "begun"
    with stored.worker("--name", "only", "--lease", "1") as worker:
        async with stored.log() as log:
            await reported(log, "only")
            run = await log.enqueue(shop_app.waits_kindly, str(begun))
            while not begun.exists():
                await run.record()
            working = stored.inside("doctor")
            assert (working.code, working.err) == (0, "")
            stop(worker, stored)
            service = log.run_service
            while not await service.engine.read(service.lapsed()):
                pass
        found = stored.inside("doctor", "--json")
        assert found.code == 1
        assert found.json["stuck"] == [run.id]
        assert [(seen["alive"], seen["silent"]) for seen in found.json["workers"]] == [(True, True)]
        stopped, taken_over = sorted(found.json["problems"], reverse=True)
        assert f"worker only (pid {worker.pid} on " in stopped
        assert "it is stopped (SIGSTOP" in stopped
        assert "1 run lost its owner and no worker that is alive gives a sign of life" in taken_over
        with stored.worker("--name", "peer"):
            async with stored.log() as log:
                while (await (await log.get_run(run.id)).record()).attempts[-1].worker != "peer":
                    pass
                await reported(log, "peer")
            assert stored.inside("doctor").code == 0, "a peer does its work by now"


# Danger: a killed worker counts as alive, so nobody starts another one and every tool says that all is
# well.


@pytest.fixture(params=["sqlite", "postgresql"])
def there(terminal, request):
    if request.param == "sqlite":
        return terminal
    return dataclasses.replace(terminal, url=request.getfixturevalue("postgres_database"))


async def test_a_killed_worker_goes_when_another_takes_its_run_over(there):
    begun = there.folder / "begun"
    async with there.log() as log:
        with there.worker("--name", "A") as first:
            run = await log.enqueue(shop_app.waits_kindly, str(begun))
            while not begun.exists():
                await run.record()
            with there.worker("--name", "B"):
                while len(await log.run_service.engine.read(log.run_service.engine.store.workers())) < 2:
                    pass
                begun.unlink()
                first.kill()
                first.wait()
                while not begun.exists():
                    await run.record()
                deadline = time.monotonic() + 20  # After a slow takeover, the run begins first.
                while (listed := [(row["name"], row["alive"]) for row in _workers(there)]) != [("B", True)]:
                    assert time.monotonic() < deadline, listed
        assert [(row["name"], row["alive"]) for row in _workers(there)] == [("B", False)]
    found = there.inside("doctor")
    assert found.code == 1
    assert "no worker is alive to take over" in found.out


def _workers(there):
    return there.inside("doctor", "--json").json["workers"]
