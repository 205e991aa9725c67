"""Danger: Sentry reports Ann's failure as Bob's, or loses the tags that the process has set."""

import json
import sys
from types import ModuleType

import pytest
from support.snippets import run_snippet

from effectlog import EffectLog, durable_task

PROGRAM = """
import asyncio, contextlib, json, logging, threading, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from effectlog import EffectLog, Retry, RunFailed, durable_task

class Printer(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            crumbs = [one["message"] for one in event["breadcrumbs"]["values"] if one.get("category") == "shop"]
            error = event["exception"]["values"][0]["value"]
            print(json.dumps([error, event.get("user", {{}}).get("id"), event["tags"].get("region"), crumbs]))

logs = LoggingIntegration(event_level=logging.WARNING)
sentry_sdk.init(transport=Printer(), integrations=[logs], auto_enabling_integrations=False)
sentry_sdk.set_tag("region", "eu")
sentry_sdk.add_breadcrumb(category="shop", message="the process")
ONCE, both_threads, both_tasks = Retry(max_attempts=1), threading.Barrier(2), asyncio.Barrier(2)

def greet(user):
    sentry_sdk.set_user({{"id": user}})
    sentry_sdk.add_breadcrumb(category="shop", message=user)

@durable_task(retry=ONCE)
def sync_task(user):
    greet(user)
    both_threads.wait()
    raise ValueError(user)

@durable_task(retry=ONCE)
async def async_task(user):
    greet(user)
    await both_tasks.wait()
    raise ValueError(user)

@durable_task(key="{{user}}", retry=ONCE)
async def inner(user):
    await both_tasks.wait()
    raise ValueError(user)

@durable_task
async def outer(user):
    greet(user)
    with contextlib.suppress(ValueError):
        await inner(user)

async def call(user):
    with sentry_sdk.isolation_scope(), contextlib.suppress(ValueError):
        greet(user)
        await inner(user)

async def main():
    async with EffectLog(":memory:") as log:
        if "{task}" == "call":
            return await asyncio.gather(call("ann"), call("bob"))
        async with log.worker():
            runs = await log.enqueue_many({task}, [("ann",), ("bob",)])
            await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
    sentry_sdk.capture_exception(ValueError("later"))

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("task", ["sync_task", "async_task", "outer", "call"])
def test_each_of_two_concurrent_runs_is_reported_with_its_own_user(task, tmp_path):
    pytest.importorskip("sentry_sdk")
    done = run_snippet(PROGRAM.format(task=task), tmp_path)
    before = ["the process"] if task == "call" else []
    expected = [[user, user, "eu", [*before, user]] for user in ("ann", "bob")]
    expected += [["later", None, "eu", ["the process"]]] * (task != "call")
    assert sorted(map(json.loads, done.stdout.splitlines())) == expected, done.stderr


async def test_an_sdk_without_isolation_scopes_is_left_alone(monkeypatch, own_schedules):
    class Scope:
        def __getattr__(self, name):
            touched.append(name)

    touched, old = [], ModuleType("sentry_sdk")
    old.Scope = Scope()
    monkeypatch.setitem(sys.modules, "sentry_sdk", old)

    @durable_task(key="inner")
    async def inner() -> str:
        return "done"

    @durable_task
    async def outer() -> str:
        return await inner()

    async with EffectLog(":memory:") as log, log.worker():
        assert (await (await log.enqueue(outer)).result(), touched) == ("done", [])


TRACES = """
import asyncio, contextlib, json, logging, threading, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from effectlog import EffectLog, Retry, durable_task

class Keeper(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            error = event["exception"]["values"][0]["value"]
            traces.setdefault(error, []).append(event["contexts"]["trace"]["trace_id"])

traces, sent, logs = {}, {}, LoggingIntegration(event_level=logging.WARNING)
sentry_sdk.init(
    transport=Keeper(), integrations=[logs], auto_enabling_integrations=False, traces_sample_rate=1
)
TWICE, both_threads, both_tasks = Retry(max_attempts=2, delay=0), threading.Barrier(2), asyncio.Barrier(2)

def fail(name):
    sent.setdefault(name, []).append(sentry_sdk.get_traceparent().partition("-")[0])
    raise ValueError(name)

@durable_task(key="sync:{name}", retry=TWICE)
def sync_task(name):
    both_threads.wait()
    fail(name)

@durable_task(key="async:{name}", retry=TWICE)
async def async_task(name):
    await both_tasks.wait()
    fail(name)

async def work(log, where):
    async with log.worker():
        for task in (sync_task, async_task):
            runs = await log.enqueue_many(task, [(f"{where} {task.__name__} {n}",) for n in "ab"])
            await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)

async def main():
    async with EffectLog(":memory:") as log:
        await work(log, "worker")
        sentry_sdk.continue_trace({"sentry-trace": "a" * 32 + "-" + "b" * 16 + "-1"})
        with sentry_sdk.start_span(name="request"):
            await work(log, "worker in a request")
            await asyncio.gather(
                *(async_task(f"called async {n}") for n in "ab"),
                *(asyncio.to_thread(sync_task, f"called sync {n}") for n in "ab"),
                return_exceptions=True,
            )

asyncio.run(main())
print(json.dumps([traces, sent]))
"""


@pytest.mark.slow
def test_each_attempt_of_a_worker_has_its_own_trace_and_a_call_stays_in_its_requests(tmp_path):
    pytest.importorskip("sentry_sdk")
    done = run_snippet(TRACES, tmp_path)
    assert done.returncode == 0, done.stderr
    reported, sent = json.loads(done.stdout)
    assert reported == sent, "an attempt's error and its outgoing requests name different traces"
    of_workers = [trace for name in sent if name.startswith("worker") for trace in sent[name]]
    assert len(set(of_workers) - {"a" * 32}) == len(of_workers) == 16
    assert [sent[name] for name in sent if name.startswith("called")] == [["a" * 32] * 2] * 4
