"""Danger: a sender's run ends with its *completed* record, which then waits, is lost, or ends it wrongly."""

import asyncio
import bdb
import contextlib
import functools
import threading
import time

import pytest
import wrapt
from support.failing_store import FailingAwaited, FailingStore, holds
from support.on_each_store import log, reached, store

from effectlog import Destination, EffectLog, Rate, Retry, StoreError, current_attempt, durable_task, effect
from effectlog._core.attempt.suspended_calls import SuspendedCalls
from effectlog._core.context import hooks, place
from effectlog._core.engine.batches import Batches
from effectlog.codec import JsonCodec, register
from effectlog.store.commands import CancelRun, NoteTrace

__all__ = ["log", "store"]
pytestmark = pytest.mark.usefixtures("own_schedules")
both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
TOGETHER, APART = ["FinishEffect EndAttempt"], ["FinishEffect", "EndAttempt"]


def sender(request=lambda: "sent", *, is_async=False, between=lambda same: same, task=None, **options):
    def send(to):
        return request()

    async def send_async(to):
        return await asyncio.to_thread(request)

    declared = effect(key="send", in_doubt="hold", **options)(send_async if is_async else send)
    return durable_task(key="{to}", retry=Retry(max_attempts=2, delay=0), **task or {})(between(declared))


@pytest.fixture
def commits(monkeypatch):
    """The commits that concern a run, each as the names of its commands."""
    seen, succeed = [], Batches._succeed

    def noting(self, batch, commands, *more):
        names = [type(one).__name__ for one in commands]
        if kept := [name for name in names if name.endswith(("Runs", "Effect", "Attempt"))]:
            seen.append(" ".join(kept))
        return succeed(self, batch, commands, *more)

    monkeypatch.setattr(Batches, "_succeed", noting)
    return seen


@pytest.fixture(params=[FailingStore, FailingAwaited])
def failing(request, tmp_path):
    return request.param(str(tmp_path / "runs.db"))


@contextlib.contextmanager
def then(action):
    yield
    action()


def raising(error):
    def action():
        raise error

    return action


@both_forms
async def test_a_new_call_takes_three_commits_and_a_repeat_gets_its_result(log, commits, is_async):
    task = sender(
        lambda: {"id": (1, b"2")}, is_async=is_async, destination=Destination("a", on_repeat="ignores")
    )
    assert await log.run(task, "ada") == {"id": (1, b"2")}
    assert commits == ["CreateRuns", "StartEffect", *TOGETHER]
    assert await log.run(task, "ada") == {"id": (1, b"2")}


async def test_workers_and_calling_tasks_save_the_commit_too(log, commits):
    inner = sender()

    @durable_task
    def outer():
        return inner("bob").upper()

    async with log.worker():
        assert await (await log.enqueue(inner, "ada")).result() == "sent"
        assert await (await log.enqueue(outer)).result() == "SENT"
    assert commits.count(*TOGETHER) == 2


@pytest.mark.parametrize(
    "between",
    [
        lambda function: functools.wraps(function)(lambda to: function(to).upper()),
        wrapt.decorator(lambda function, _, args, kwargs: function(*args, **kwargs).upper()),
    ],
    ids=["functools", "wrapt"],
)
async def test_a_decorator_between_task_and_effect_decides_the_result(log, between):
    assert await log.run(sender(between=between), "ada") == "SENT"


@pytest.mark.parametrize(
    "options",
    [
        {"task": {"concurrency": 1}},
        {"task": {"concurrency_key": "{to}"}},
        {"destination": Destination("limited", on_repeat="ignores", rate=Rate(100, per=1))},
        {"approval": "Send it?", "approval_if": lambda to: False},
    ],
    ids=["concurrency", "key", "rate", "approval"],
)
async def test_a_limit_or_an_approval_keeps_the_commits_apart(log, commits, options):
    await log.run(sender(**options), "ada")
    assert commits[-2:] == APART


async def test_a_pause_keeps_the_commits_apart(log, commits):
    bank = Destination("paused sender", on_repeat="ignores")
    run = await log.enqueue(sender(destination=bank), "ada")
    await log.pause_destination(bank, by="ada")
    async with log.worker():
        await reached(run, "waiting")
        await log.resume_destination(bank)
        await run.result()
    assert commits[-2:] == APART


async def test_a_pause_within_the_first_attempt_keeps_the_commits_apart(log, commits, monkeypatch):
    bank, waited, count = (
        Destination("short pause", on_repeat="ignores"),
        asyncio.Event(),
        SuspendedCalls.count_pause,
    )
    monkeypatch.setattr("effectlog._core.effects.limits.slots.PARK_AFTER", float("inf"))
    monkeypatch.setattr("effectlog._core.effects.limits.slots._CHECK_STOP", 0.01)
    monkeypatch.setattr(SuspendedCalls, "count_pause", lambda *given: (count(*given), waited.set()))
    task = sender(lambda: current_attempt().number, is_async=True, destination=bank)
    await log.pause_destination(bank, by="ada")
    call = asyncio.create_task(log.run(task, "ada"))
    await waited.wait()
    await log.resume_destination(bank)
    assert (await call, commits[-2:]) == (1, APART)


async def test_a_later_attempt_keeps_the_commits_apart(log, commits):
    await log.run(sender(lambda: 1 / (current_attempt().number - 1), not_applied=ZeroDivisionError), "ada")
    assert commits[-2:] == APART


async def test_the_exit_of_around_follows_the_record_and_can_fail_the_attempt(store, commits):
    before_exit = []

    def fail_first():
        before_exit.append(commits[-1])
        assert current_attempt().number > 1

    async with EffectLog(store, around=lambda: then(fail_first)) as log:
        assert await log.run(sender(), "ada") == "sent"
    assert before_exit == ["FinishEffect", "EndAttempt"]


async def test_the_record_does_not_wait_for_a_blocked_event_loop(log, commits, monkeypatch):
    loop, blocked, returned, seen = asyncio.get_running_loop(), threading.Event(), threading.Event(), []
    monkeypatch.setattr(hooks, "around_thread", [lambda: then(returned.set)])

    def block():
        blocked.set()
        seen.append(returned.wait(20) and commits[-1])

    def request():
        loop.call_soon_threadsafe(block)
        assert blocked.wait(20)

    await log.run(sender(request), "ada")
    assert seen == TOGETHER


@both_forms
async def test_the_effect_stays_completed_if_its_run_was_force_cancelled(log, commits, is_async):
    begun, cancelled = threading.Event(), threading.Event()
    run = await log.enqueue(sender(lambda: begun.set() or cancelled.wait(20), is_async=is_async), "ada")
    async with log.worker():
        assert await asyncio.to_thread(begun.wait, 20)
        await log._engine.commit(CancelRun(run.id, force=True))  # As another process would: unannounced.
        cancelled.set()
    assert commits[-1:] == TOGETHER
    record = await run.record()
    assert (record.state, record.effects[0].state) == ("cancelled", "completed")


async def test_a_result_after_a_cancellation_is_recorded_and_the_run_stays_cancelled(log):
    begun = asyncio.Event()

    @durable_task(key="{to}")
    @effect(key="send", in_doubt="hold")
    async def send(to):
        begun.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return "sent"

    run = await log.enqueue(send, "ada")
    async with log.worker():
        await begun.wait()
        await run.cancel()
        record = await reached(run, "cancelled", "succeeded")
    assert (record.state, record.effects[0].result) == ("cancelled", "sent")


async def test_the_effect_is_recorded_even_if_storing_the_attempts_end_fails(failing, commits):
    def fail(commands):
        if holds(commands, "EndAttempt") and "FinishEffect" not in commits:
            return StoreError("a trigger rejects the run's row", transient=False)
        return None

    failing.fail = fail
    async with EffectLog(failing, check_store=False) as log:
        assert await log.run(sender(), "ada") == "sent"
    assert (failing.refused, commits[-2:]) == (1, APART)


@both_forms
@pytest.mark.parametrize("transient", [False, True])
async def test_neither_the_end_nor_the_result_overtakes_a_failing_record(failing, is_async, transient):
    error = StoreError("the disk is full", transient=transient)
    failing.fail = lambda commands: error if holds(commands, "FinishEffect") and failing.refused < 3 else None
    async with EffectLog(failing, check_store=False) as log:
        assert await log.run(sender(is_async=is_async), "ada") == "sent"
        last = failing.kinds(failing.applied[-1].fence.run_id)
    assert last == ["StartEffect", "FinishEffect:completed", "EndAttempt:succeeded"]


class Answer:
    """The store keeps nothing of it, so only a run's first caller gets the original."""


register(Answer, encode=lambda _: None, decode=lambda _: Answer())


async def test_a_lease_that_expires_after_the_end_loses_nothing(failing, caplog):
    answer, loop, blocked = Answer(), asyncio.get_running_loop(), threading.Event()
    failing.fail = lambda commands: (holds(commands, "EndAttempt") and not blocked.wait(20)) or None

    def block(attempt):
        blocked.set()
        attempt.engine.commit_sync(NoteTrace(attempt.fence, ""))  # It follows the end.
        attempt.lease.owner._end_expired(attempt.lease.until)

    @durable_task(key="{to}")
    @effect(key="send")
    async def send(to):
        loop.call_soon(block, place.get().attempt)
        return answer

    async with EffectLog(failing, check_store=False):
        assert await send("ada") is answer
    assert caplog.messages == []


@pytest.mark.slow
async def test_the_end_waits_for_a_failing_record_while_heartbeats_renew_the_lease(postgres_database):
    from effectlog.store.postgres import PostgresStore

    class Failing(PostgresStore):
        async def apply(self, commands):
            if holds(commands, "FinishEffect") and time.monotonic() < deadlines[0] + 1.5:
                raise StoreError("try again", transient=True)
            return await super().apply(commands)

    deadlines = []
    async with EffectLog(Failing(postgres_database), check_store=False, lease=4) as log, log.worker():
        run = await log.enqueue(sender(lambda: deadlines.append(place.get().attempt.lease.until)), "ada")
        await run.result()
        assert len((await run.record()).attempts) == 1


async def test_a_call_that_waits_for_a_worker_keeps_the_commits_apart(log, commits):
    task = sender(is_async=True)
    run = await log.enqueue(task, "ada")
    call = task("ada")
    async with log.worker():
        await run.result()
        assert commits[-2:] == APART
        assert await call == "sent"


async def test_the_run_stores_what_a_custom_codec_has_made_of_the_result(store):
    class Converting(JsonCodec):
        def decode(self, data, annotation=None):
            value = super().decode(data, annotation)
            return value + 1 if type(value) is int else value

    async with EffectLog(store, codec=Converting()) as log:
        assert await log.run(sender(lambda: 0), "ada") == 2


def test_an_error_of_the_threads_clean_up_is_logged(store, monkeypatch, caplog):
    monkeypatch.setattr(hooks, "around_thread", [lambda: then(raising(OSError("can't close")))])
    with EffectLog(store):
        assert sender()("ada") == "sent"
    assert "OSError: can't close" in caplog.text


def test_a_debuggers_quit_after_the_record_stops_the_caller(store, monkeypatch):
    monkeypatch.setattr(hooks, "around_thread", [lambda: then(raising(bdb.BdbQuit()))])
    with EffectLog(store), pytest.raises(bdb.BdbQuit):
        sender()("ada")
