"""Danger: the tests' polling helper returns early, never ends, or hides why a test failed."""

import asyncio
import itertools
import threading
import time

import pytest
from support.polling import eventually, eventually_sync


@pytest.fixture(params=["async", "sync"])
def poll(request):
    async def blocking(*args, **options):
        return eventually_sync(*args, **options)

    return eventually if request.param == "async" else blocking


async def test_the_first_matching_value_is_returned(poll):
    assert await poll(iter([None, [], "first", "second"]).__next__) == "first"
    assert await poll(iter([2, 1, 0, -1]).__next__, lambda left: left < 1) == 0


async def test_a_failure_names_the_condition_and_the_last_value(poll):
    with pytest.raises(AssertionError, match=r"waited 0.02 s for .*state == \"held\".* was 'pending'"):
        await poll(lambda: "pending", lambda state: state == "held", timeout=0.02)


@pytest.mark.parametrize("error", [AssertionError, TimeoutError])
async def test_an_error_of_the_read_propagates(poll, error):
    def read():
        raise error("from the read")

    with pytest.raises(error, match="from the read"):
        await poll(read)


async def test_a_coroutine_is_not_taken_for_a_truthy_value():
    numbers = itertools.count()
    assert await eventually(lambda: asyncio.sleep(0, next(numbers))) == 1


async def test_the_deadline_cancels_a_read_that_hangs():
    with pytest.raises(AssertionError, match=r"`Event.wait`; the first read never returned"):
        await eventually(asyncio.Event().wait, timeout=0.02)


async def test_a_frozen_wall_clock_does_not_stop_the_deadline(poll, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 1e9)
    with pytest.raises(AssertionError, match="is_set"):
        await poll(threading.Event().is_set, timeout=0.02)


def test_a_frozen_monotonic_clock_does_not_stop_the_blocking_deadline(monkeypatch):
    now = time.monotonic()
    with monkeypatch.context() as patch, pytest.raises(AssertionError, match="is_set"):
        patch.setattr(time, "monotonic", lambda: now)
        eventually_sync(threading.Event().is_set, timeout=0.02)
