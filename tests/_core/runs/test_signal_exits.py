"""Danger: a signal handler's ``sys.exit`` is taken for the task's own, and a deploy refunds an order."""

import asyncio
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from unittest.mock import patch

import pytest

from effectlog import Applied, EffectLog, Retry, durable_task, effect
from effectlog._core.effects import dispatch

steps, places = [], []


def signal_at(place):
    if place in places:
        places.remove(place)
        signal.raise_signal(signal.SIGTERM)


def exits(number, frame):
    sys.exit(143)


def deletes_its_arguments(number, frame):
    del number, frame
    sys.exit(143)


class Service:
    def stop(self, status, number, frame):
        self.close(status)

    def close(self, status):
        raise SystemExit(status)


@pytest.fixture(autouse=True)
def handler():
    steps.clear()
    places.clear()
    earlier = signal.signal(signal.SIGTERM, exits)
    yield
    signal.signal(signal.SIGTERM, earlier)


@effect(key="refund", in_doubt=lambda _: Applied(None))
async def refund(_):
    steps.append("refund")
    signal_at("undo")


@effect(key="charge", in_doubt="hold", undo=refund)
async def charge():
    steps.append("charge")


@effect(key="label", in_doubt=lambda: Applied(None), not_applied=Exception)
async def label():
    steps.append("label")
    signal_at("effect")


@effect(key="ship", in_doubt="hold")
async def ship():
    steps.append("ship")


undone = durable_task(key="order", retry=Retry(max_attempts=1), on_failure="undo")


@undone
async def order():
    await charge()
    signal_at("body")
    await label()
    await ship()


@undone
async def outer():
    await order()


@undone
async def outermost():
    async with asyncio.TaskGroup() as group:
        group.create_task(outer())


@undone
async def swallows():
    await charge()
    await asyncio.gather(label(), return_exceptions=True)
    with suppress(Exception):
        await ship()


async def states(log):
    return {run.state for run in await log.list_runs()}


@pytest.mark.parametrize("task", [order, outer, outermost], ids=lambda task: task.__name__)
@pytest.mark.parametrize("place", ["body", "effect"])
async def test_the_call_exits_and_the_next_one_ships_the_order(log: EffectLog, task, place):
    places.append(place)
    with pytest.raises(SystemExit, match="143"):
        await task()
    assert ("ship" in steps, await states(log)) == (False, {"pending"})
    await task()
    assert steps == ["charge", "label", "ship"]


@pytest.mark.parametrize(
    "form", [lambda *_: sys.exit(143), deletes_its_arguments, partial(Service().stop, 143)]
)
async def test_each_usual_form_of_a_handler_releases_the_run(log: EffectLog, form):
    signal.signal(signal.SIGTERM, form)
    places.append("body")
    with pytest.raises(SystemExit, match="143"):
        await log.run(order)
    assert (steps, await states(log)) == (["charge"], {"pending"})


async def test_a_body_that_swallows_its_effects_error_still_exits(log: EffectLog):
    places.append("effect")
    with pytest.raises(SystemExit, match="143"):
        await swallows()
    assert (steps, await states(log)) == (["charge", "label"], {"pending"})


@pytest.mark.paced
async def test_an_exit_inside_effectlogs_own_clean_up_ends_the_call(tmp_path):
    places.append("clean-up")
    async with EffectLog(tmp_path / "runs.db", lease=1):
        with patch.object(dispatch, "_free_key", lambda *_: signal_at("clean-up")), pytest.raises(SystemExit):
            await order()
        await order()
    assert steps == ["charge", "label", "ship"]


@undone
async def calls_the_handler():
    await charge()
    exits(signal.SIGTERM, None)


async def test_a_task_that_calls_the_handler_itself_fails(log: EffectLog):
    with pytest.raises(SystemExit, match="143"):
        await calls_the_handler()
    assert steps == ["charge", "refund"]


@undone
async def sold_out():
    await charge()
    raise LookupError


async def test_a_signal_stops_an_undo_and_the_next_call_finishes_it(log: EffectLog):
    places.append("undo")
    with pytest.raises(SystemExit, match="143"):
        await sold_out()
    assert await states(log) == {"failed", "pending"}
    with pytest.raises(LookupError):
        await sold_out()
    assert (steps, await states(log)) == (["charge", "refund"], {"failed", "succeeded"})


SCRIPT = """
import asyncio, signal, sys
from effectlog import EffectLog, Retry, durable_task, effect

@effect(key="refund")
async def refund(_):
    print("refund")

@effect(key="charge", undo=refund)
async def charge():
    print("charge")

async def compute():
    if "first" in sys.argv:
        print("computing", flush=True)
        while True:
            pass

@durable_task(key="order", retry=Retry(max_attempts=1), on_failure="undo")
async def order():
    await charge()
    async with asyncio.TaskGroup() as group:
        await (group.create_task(compute()) if "child" in sys.argv else compute())
    print("ship")

async def main():
    try:
        async with EffectLog("shop.db") as log:
            if "worker" not in sys.argv:
                return await order()
            async with log.worker():
                await (await log.enqueue(order)).result()
    finally:
        await asyncio.to_thread(print, "closed")

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows runs no handler for another process's SIGTERM")
@pytest.mark.parametrize("way", ["call", "child", "worker", "worker child"])
def test_sigterm_ends_a_script_and_its_next_start_ships_the_order(tmp_path, way):
    (tmp_path / "shop.py").write_text(SCRIPT)
    command, options = [sys.executable, "shop.py", *way.split()], {"cwd": tmp_path, "text": True}
    with subprocess.Popen([*command, "first"], stdout=subprocess.PIPE, **options) as first:
        try:
            assert [first.stdout.readline() for _ in range(2)] == ["charge\n", "computing\n"]
            first.terminate()
            assert (first.wait(30), first.stdout.read()) == (143, "closed\n")
        finally:
            first.kill()
    assert subprocess.check_output(command, **options) == "ship\nclosed\n"


KILLED_IN_EXIT = """
import asyncio, os, signal, sys
from effectlog import EffectLog, Retry, durable_task, effect
from effectlog._core.context import attempt_or_none
from effectlog.store.commands import NoteTrace

sent = asyncio.Event()

@effect(key="label", in_doubt="resend")
async def label():
    sent.set()
    if "first" in sys.argv:
        attempt = attempt_or_none()
        await asyncio.to_thread(attempt.wait_for_stop, 30)
        await attempt.engine.commit(NoteTrace(attempt.fence, "{}"))  # The earlier writes are now durable.
        os._exit(9)

@durable_task(key="order", retry=Retry(max_attempts=1))
async def order():
    labelling = asyncio.create_task(label())
    await sent.wait()
    if "first" in sys.argv:
        signal.raise_signal(signal.SIGTERM)
    await labelling
    print("shipped")

async def main():
    async with EffectLog("shop.db"):
        await order()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
asyncio.run(main())
"""


@pytest.mark.slow
def test_a_kill_while_the_exit_waits_for_a_request_is_no_crash(tmp_path):
    (tmp_path / "shop.py").write_text(KILLED_IN_EXIT)
    command = [sys.executable, "shop.py"]
    assert subprocess.call([*command, "first"], cwd=tmp_path, timeout=60) == 9
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60) == "shipped\n"


BETWEEN_STEPS = """
import asyncio, sys
from effectlog import EffectLog, Retry, durable_task
from effectlog._core.worker.claim_loop import ClaimLoop
from effectlog._core.execution.running_attempts import RunningAttempts

def exit_after(kind):
    for name in vars(kind).keys() & sys.argv:
        def exits(*args, method=getattr(kind, name), **options):
            asyncio.get_running_loop().call_soon(sys.exit, 143)
            return method(*args, **options)
        setattr(kind, name, exits)

@durable_task(key="inner", retry=Retry(max_attempts=1))
async def inner():
    print("shipped")

@durable_task(key="outer")
async def outer():
    exit_after(RunningAttempts)
    await inner()

async def main():
    async with EffectLog("shop.db", lease=600) as log:
        if "_send" in sys.argv:
            run = await log.enqueue(inner)
            exit_after(ClaimLoop)
            async with log.worker():
                await run.result()
        await outer()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", ["claim", "start_inline_child", "_send"], ids=["inner claim", "inner start", "worker"]
)
def test_an_exit_as_a_run_is_claimed_is_no_crash_and_leaves_no_lease(tmp_path, method):
    (tmp_path / "shop.py").write_text(BETWEEN_STEPS)
    command = [sys.executable, "shop.py"]
    assert subprocess.call([*command, method], cwd=tmp_path, timeout=60) == 143
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60) == "shipped\n"
