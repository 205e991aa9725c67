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
