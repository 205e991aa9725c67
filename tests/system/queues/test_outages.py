"""Danger: the page's queues give up before an outage ends, or resend a key that the provider has forgotten.

Both queues execute their tasks in the test's process, and each delay that they choose moves the clock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import pytest
from celery.signals import task_retry
from redis import Redis
from rq import Queue, SimpleWorker
from rq.timeouts import TimerDeathPenalty
from support.down_provider import provider
from support.manual import read_page, saved_files
from support.page_outage import OUTAGE, Scene, clock, movable_clock, scene

__all__ = ["clock", "movable_clock", "provider", "scene"]

Wait = Callable[[float], None]
STAND_INS = {
    "print(request, operation_id(), file=requests)": 'send("POST", request.split()[0], operation_id())',
    "time.sleep(10)": "pass",
    "destination=IDEMPOTENT": "destination=IDEMPOTENT.replace(settle=0)",  # That wait takes real time.
}


@pytest.fixture
def page(
    scene: Scene, redis_urls: Iterator[str], monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], ModuleType]:
    """A function that imports one of the page's files."""
    monkeypatch.chdir(scene.clock.folder)
    monkeypatch.setenv("REDIS_URL", next(redis_urls))
    files = saved_files(read_page("guides/task_queues.md"))
    scene.load("shop", files["shop.py"], STAND_INS)
    return lambda name: scene.load(name, files[f"{name}.py"])


def by_celery(page: Callable[[str], ModuleType], wait: Wait, task: str = "pay_order") -> bool:
    """Deliver one message and its retries, and return whether the task has succeeded."""
    tasks = page("tasks")

    def retrying(reason: Any, **_: object) -> None:
        delays.append(reason.when)
        wait(reason.when)

    delays: list[float] = []
    task_retry.connect(retrying)
    try:
        succeeded = getattr(tasks, task).apply(["A-42"]).successful()
    finally:
        task_retry.disconnect(retrying)
        tasks.app.close()
    # Redis would redeliver a message that waits for longer, and each copy would be retried.
    assert max(delays, default=0) < tasks.app.conf.broker_transport_options["visibility_timeout"]
    return bool(succeeded)


class Worker(SimpleWorker):
    death_penalty_class = TimerDeathPenalty  # SIGALRM belongs to pytest-timeout.


def by_rq(page: Callable[[str], ModuleType], wait: Wait) -> bool:
    """The same for a job. The test does the work of RQ's scheduler, for at most twenty retries."""
    job = page("jobs").send("A-42")
    connection: Redis = job.connection
    queue = Queue(connection=connection)
    scheduled = queue.scheduled_job_registry
    with connection:
        for _ in range(20):
            if not queue.remove(job):
                break
            job.refresh()
            Worker([queue], connection=connection).execute_job(job, queue)
            if job.id in scheduled:
                wait(scheduled.get_scheduled_time(job).timestamp() - time.time())
                scheduled.requeue(job.id)
        return bool(job.is_finished)


@pytest.mark.parametrize("deliver", [by_celery, by_rq])
def test_the_queues_retries_finish_a_payment_after_an_outage(
    scene: Scene, page: Callable[[str], ModuleType], deliver: Callable[..., bool]
) -> None:
    scene.provider.go_down("refused", OUTAGE)
    assert deliver(page, scene.clock.advance)
    assert scene.provider.applied == {"reserve": 1, "charge": 1}


@pytest.mark.parametrize("deliver", [by_celery, by_rq])
def test_a_retry_after_30_hours_holds_the_run_and_sends_nothing(
    scene: Scene, page: Callable[[str], ModuleType], deliver: Callable[..., bool]
) -> None:
    scene.provider.go_down("timeouts", OUTAGE)
    deliver(page, lambda _: scene.forget_keys_after_30_hours())
    assert (scene.states(), scene.provider.applied) == (["held"], {"reserve": 1})


def test_celerys_poll_outlasts_an_outage(scene: Scene, page: Callable[[str], ModuleType]) -> None:
    (scene.clock.folder / "A-42.settled").touch()
    scene.provider.go_down("503", OUTAGE)
    assert by_celery(page, scene.clock.advance, "poll_order")
    assert scene.provider.applied == {"status": 1}
