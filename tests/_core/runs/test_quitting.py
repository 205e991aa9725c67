"""``sys.exit`` and a debugger's ``quit`` stop the call that executes a task, but no worker."""

import asyncio
import inspect
from bdb import BdbQuit

import pytest

from effectlog import Applied, EffectLog, Retry, RunFailed, durable_task, effect
from effectlog._core.context import attempt_or_none

AT_ONCE = Retry(max_attempts=3, delay=0)
quits, steps = [], []


def stop():
    steps.append("stop")
    if quits:
        raise quits[0](3)


@effect(key="charge", in_doubt="hold")
def charge():
    steps.append("charge")


@effect(key="mail", in_doubt="hold", retry=AT_ONCE, not_applied=Exception)
def mail():
    stop()


@effect(key="mail", in_doubt="hold", final=Exception)
async def mail_async():
    stop()


task = durable_task(key="order", retry=AT_ONCE)


@task
def plain():
    charge()
    stop()


@task
async def awaited():
    await asyncio.to_thread(charge)
    stop()


@durable_task(key="order", retry="caller")
def by_caller():
    charge()
    stop()


@durable_task(key="order", retry="caller", ignore=["card"])
def lends(card="visa"):
    charge()
    stop()


@task
def wraps():
    charge()
    try:
        stop()
    except Exception as error:
        raise ConnectionError from error


@task
def outer():
    plain()


@task
async def outer_async():
    await awaited()


@task
async def outer_of_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(awaited())


@task
def by_once():
    plain.once("other")


@durable_task(key="order", retry=AT_ONCE, timeout=0.01)
def timed_out():
    attempt_or_none().wait_for_stop(30)
    stop()


@task
def lost():
    attempt_or_none().lose()
    stop()


@task
def in_effect():
    mail()


@task
async def in_async_effect():
    await mail_async()


@task
async def in_gather():
    await asyncio.gather(mail_async())


async def call(task):
    return await (task() if inspect.iscoroutinefunction(task) else asyncio.to_thread(task))


@pytest.fixture(params=[SystemExit, BdbQuit])
def quit_(request):
    steps.clear()
    quits[:] = [request.param]
    return request.param


def each(*tasks):
    return pytest.mark.parametrize("task", tasks, ids=lambda task: task.__name__)


@each(plain, awaited, by_caller, lends, wraps, outer, outer_async, outer_of_a_group, by_once)
async def test_the_call_stops_at_once_and_a_retry_resumes_the_run(log: EffectLog, task, quit_):
    with pytest.raises(quit_) as raised:
        await call(task)
    assert (type(raised.value), raised.value.args) == (quit_, (3,))
    assert {run.state for run in await log.list_runs()} == {"failed"}
    quits.clear()
    if task not in (by_caller, lends):
        with pytest.raises(RunFailed):  # The task may have refunded its charge before it quit.
            await call(task)
        await log.retry_runs(state="failed")
    await call(task)
    assert steps == ["charge", "stop", "stop"]


@each(timed_out, lost)
async def test_a_quit_stops_an_attempt_that_has_outstayed_its_time(log: EffectLog, task, quit_):
    with pytest.raises(quit_):
        await call(task)
    assert steps == ["stop"]


@each(in_effect, in_async_effect, in_gather)
async def test_a_quit_in_an_effect_leaves_a_doubt_whatever_it_declares(log: EffectLog, task, quit_):
    with pytest.raises(quit_):
        await call(task)
    assert (steps, [run.state for run in await log.list_runs()]) == (["stop"], ["held"])


async def test_log_run_stops_at_once_with_run_failed(log: EffectLog, quit_):
    with pytest.raises(RunFailed, match=r"exit\(3\)|BdbQuit") as failed:
        await log.run(awaited)
    assert (type(failed.value.__cause__), steps) == (quit_, ["charge", "stop"])


async def test_a_worker_retries_and_its_quit_stops_no_later_caller(log: EffectLog, quit_):
    async with log.worker():
        with pytest.raises(RunFailed):
            await (await log.enqueue(plain)).result(timeout=30)
    with pytest.raises(RunFailed) as replayed:
        await call(plain)
    assert not isinstance(replayed.value, SystemExit)
    assert steps == ["charge", "stop", "stop", "stop"]


@task
def parses():
    try:
        stop()
    except SystemExit as error:
        raise ValueError("bad arguments") from error


@pytest.mark.parametrize("quit_", [SystemExit], indirect=True)
async def test_an_exit_that_the_task_has_caught_is_no_quit(log: EffectLog, quit_):
    with pytest.raises(ValueError, match="bad arguments"):
        await call(parses)
    assert steps == ["stop"] * 3


@effect(key="refund", in_doubt="hold")
def refund(_):
    steps.append("refund")


@effect(key="book", in_doubt="hold", undo=refund)
def book():
    steps.append("book")


@durable_task(key="order", on_failure="undo")
def undoes():
    book()
    stop()


async def test_the_undo_ends_before_the_quit_reaches_the_caller(log: EffectLog, quit_):
    with pytest.raises(quit_):
        await call(undoes)
    assert steps == ["book", "stop", "refund"]


async def test_a_quit_is_undone_and_then_not_resumed(log: EffectLog, quit_):
    for kind in quit_, RunFailed:
        with pytest.raises(kind):
            await call(undoes)
    assert steps == ["book", "stop", "refund"]


@effect(key="cancel", in_doubt="hold", not_applied=SystemExit)
def cancel(_):
    stop()


@effect(key="reserve", in_doubt="hold", undo=cancel)
def reserve():
    pass


@durable_task(key="order", retry=Retry(max_attempts=1), on_failure="undo")
def in_undo():
    reserve()
    raise LookupError


async def test_a_quit_in_the_undo_reaches_the_caller(log: EffectLog, quit_):
    with pytest.raises(quit_):
        await call(in_undo)
    assert steps == ["stop"]


@effect(key="first", in_doubt="hold", not_applied=ConnectionRefusedError)
def first_choice():
    steps.append("first")
    raise ConnectionRefusedError


@durable_task(key="order", retry="caller")
def fails_over():
    try:
        first_choice()
    except ConnectionRefusedError:
        charge()
        stop()


@pytest.mark.parametrize("quit_", [BdbQuit], indirect=True)
async def test_a_debuggers_quit_after_a_fail_over_stays_with_the_fallback(log: EffectLog, quit_):
    with pytest.raises(quit_):
        await call(fails_over)
    quits.clear()
    await call(fails_over)
    assert steps == ["first", "charge", "stop", "stop"]


def find():
    stop()
    return Applied("found")


@effect(key="pay", in_doubt=find)
def times_out():
    steps.append("request")
    raise TimeoutError


@task
def looks_up():
    return times_out()


@task
def exits_in_doubt():
    try:
        return times_out()
    except TimeoutError:
        raise SystemExit(3) from None


async def test_a_quit_in_a_look_up_stops_the_call(log: EffectLog, quit_):
    with pytest.raises(quit_):
        await call(looks_up)
    assert steps == ["request", "stop"]


async def test_an_exit_leaves_its_doubt_to_the_next_calls_look_up(log: EffectLog):
    quits.clear()
    with pytest.raises(SystemExit):
        await call(exits_in_doubt)
    assert await call(exits_in_doubt) == "found"
