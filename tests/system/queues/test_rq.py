"""The page's RQ job on a real worker, which forks for each job."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest
import rq
from redis import Redis
from rq.job import Job
from support.queue_shop import QueueShop, until


@pytest.fixture
def redis(shop: QueueShop, redis_urls: Iterator[str]) -> Iterator[Redis]:
    url = shop.environment["REDIS_URL"] = next(redis_urls)
    with Redis.from_url(url) as connection:
        yield connection


def killed_job(shop: QueueShop, redis: Redis) -> Job:
    """Send a job, and kill its process after the provider has accepted."""
    shop.shut_gate("a")
    worker = shop.start("-m", "rq.cli", "worker", "--url", shop.environment["REDIS_URL"])
    assert (
        shop.start("-c", "import jobs; print(jobs.send('a').id, file=open('id', 'w'), flush=True)").wait(30)
        == 0
    )
    horse = shop.at_gate("a")
    assert horse != worker.pid
    os.kill(horse, signal.SIGKILL)
    return Job.fetch((shop.folder / "id").read_text().strip(), connection=redis)


@pytest.mark.slow
def test_a_killed_job_is_resumed_by_its_retry_and_each_repeat_is_a_run(shop: QueueShop, redis: Redis) -> None:
    job = killed_job(shop, redis)
    until(lambda: job.is_finished)
    shop.check_resumed(job.id, "a", job.return_value())
    if hasattr(rq, "Repeat"):  # The oldest RQ has none.
        shop.shut_gate("b")
        shop.start("-c", "import jobs, rq; jobs.send('b', repeat=rq.Repeat(times=2))")
        os.kill(shop.at_gate("b"), signal.SIGKILL)
        until(lambda: shop.output().count("Job OK") == 4)
        first, resent, *later = shop.requests("charge b")
        assert (resent, len({first, *later}), len(shop.requests("reserve b"))) == (first, 3, 3)


@pytest.mark.long
def test_a_held_run_is_a_failed_job_that_can_be_requeued(shop: QueueShop, redis: Redis) -> None:
    shop.hold_doubts()
    job = killed_job(shop, redis)
    until(lambda: job.is_failed)
    assert "RunHeld" in shop.output()
    shop.resolve(job.id, "a")
    requeue = ["requeue", "--queue", "default", "--url", shop.environment["REDIS_URL"], job.id]
    assert shop.start("-m", "rq.cli", *requeue).wait(30) == 0
    until(lambda: job.is_finished)
    assert job.return_value() == "ch_123"
    assert len(shop.requests("charge a")) == 1
