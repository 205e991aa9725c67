"""The page's Celery application on a real worker and a real Redis: repeated deliveries and kills."""

from __future__ import annotations

import os
import re
import signal
import uuid
from collections.abc import Iterator
from subprocess import Popen
from typing import Any

import celery
import pytest
from support.postgres_server import Server
from support.queue_shop import QueueShop, until

from effectlog import RunFailed, RunHeld

pytestmark = pytest.mark.slow

TELL_RETURNS = """
from celery.signals import task_postrun, task_prerun
task_prerun.connect(lambda task_id, **_: print(f"began {task_id}"), weak=False)
task_postrun.connect(lambda task_id, retval, **_: print(f"returned {task_id} {retval}"), weak=False)
"""


class Broker:
    """Starts the shop's workers and sends them messages, in a Redis database that nothing else uses."""

    def __init__(self, shop: QueueShop, url: str) -> None:
        self.shop = shop
        shop.environment["REDIS_URL"] = url
        shop.append("tasks.py", TELL_RETURNS)
        self.app = celery.Celery(broker=url, backend=url, set_as_current=False)

    def worker(self, pool: str = "prefork") -> Popen[bytes]:
        alone = ["--without-mingle", "--without-gossip"]  # Saves a second of looking for other workers.
        return self.shop.start("-m", "celery", "-A", "tasks", "worker", "-c", "2", "-P", pool, *alone)

    def send(self, order: str, key: str | None = None, **options: Any) -> str:
        key = key or str(uuid.uuid4())
        self.app.backend.forget(key)
        self.app.send_task("tasks.pay_order", [order], task_id=key, **options)
        return key

    def result(self, key: str, state: str = "SUCCESS") -> Any:
        """Wait until Celery reports this state, and return the task's value or error."""
        until(lambda: self.app.backend.get_task_meta(key, cache=False)["status"] == state)
        return self.app.backend.get_task_meta(key, cache=False)["result"]

    def close(self) -> None:
        self.app.backend.client.connection_pool.disconnect()
        self.app.close()


@pytest.fixture
def broker(shop: QueueShop, redis_urls: Iterator[str]) -> Iterator[Broker]:
    yield (made := Broker(shop, next(redis_urls)))
    made.close()


@pytest.fixture(scope="module")
def prefork(tmp_path_factory: pytest.TempPathFactory, redis_urls: Iterator[str]) -> Iterator[Broker]:
    """A broker with a running worker, for the tests that leave the worker alive."""
    with QueueShop(tmp_path_factory.mktemp("prefork")) as shop:
        made = Broker(shop, next(redis_urls))
        shop.edit("tasks.py", "countdown=30", "countdown=0")
        made.worker()
        yield made
        made.close()


def deliver_twice(broker: Broker) -> None:
    shop = broker.shop
    shop.shut_gate("twice")
    key = broker.send("twice")
    shop.at_gate("twice")
    broker.send("twice", key)
    until(lambda: shop.output().count(f"began {key}") == 2)
    assert shop.run(key).state == "running"
    assert f"returned {key}" not in shop.output()
    shop.open_gate("twice")
    until(lambda: shop.output().count(f"returned {key}") == 2)
    (receipt,) = shop.requests("charge twice")
    assert shop.output().count(f"returned {key} {receipt}") == 2
    assert len(shop.run(key).attempts) == 1


def test_a_second_delivery_waits_for_the_first_and_returns_its_result(prefork: Broker) -> None:
    deliver_twice(prefork)


def test_a_killed_child_is_replaced_by_one_that_resumes_the_run(prefork: Broker) -> None:
    prefork.shop.shut_gate("killed")
    key = prefork.send("killed")
    os.kill(prefork.shop.at_gate("killed"), signal.SIGKILL)
    prefork.shop.check_resumed(key, "killed", prefork.result(key))


def test_each_retry_by_celery_is_one_attempt_that_skips_what_had_returned(prefork: Broker) -> None:
    key = prefork.send("declined")
    error = prefork.result(key, "FAILURE")
    assert isinstance(error, RunFailed)
    assert "the card was declined" in str(error)
    charges = prefork.shop.requests("charge declined")
    assert (len(charges), len(set(charges))) == (4, 1)
    assert len(prefork.shop.requests("reserve declined")) == 1
    assert prefork.shop.output().count(f"began {key}") == 4


def test_threads_share_one_log_without_the_signal(broker: Broker) -> None:
    worker = broker.worker("threads")
    deliver_twice(broker)
    worker.terminate()
    assert worker.wait(30) == 0
    assert "effectlog" not in broker.shop.output()


@pytest.mark.parametrize("pool", ["prefork", pytest.param("solo", marks=pytest.mark.long)])
def test_the_message_of_a_killed_worker_resumes_its_run(
    broker: Broker, postgres_database: str, pool: str
) -> None:
    shop = broker.shop
    shop.environment["EFFECTLOG_STORE"] = postgres_database
    shop.edit("tasks.py", '"visibility_timeout": 120', '"visibility_timeout": 0.1')
    shop.edit("tasks.py", "log.sync.open()  # Does nothing", "pass  #")  # The signal is enough for these.
    shop.shut_gate("a")
    first, key = broker.worker(pool), broker.send("a")
    shop.at_gate("a")
    shop.kill(first)
    broker.worker(pool)
    shop.check_resumed(key, "a", broker.result(key))


@pytest.mark.parametrize("by", ["the message", pytest.param("a worker", marks=pytest.mark.long)])
def test_a_held_run_is_a_failed_task_and_resumes_after_the_decision(broker: Broker, by: str) -> None:
    shop = broker.shop
    shop.hold_doubts()
    shop.shut_gate("a")
    broker.worker()
    key = broker.send("a")
    os.kill(shop.at_gate("a"), signal.SIGKILL)
    error = broker.result(key, "FAILURE")
    assert isinstance(error, RunHeld)
    assert "charge:a" in str(error)
    shop.resolve(key, "a")
    assert shop.run(key).state == "pending"
    if by == "a worker":
        shop.start("-m", "effectlog", "worker", "shop", "--log", "shop:log")
        until(lambda: shop.run(key).state == "succeeded")
        assert isinstance(broker.result(key, "FAILURE"), RunHeld)
    assert broker.result(broker.send("a", key)) == "ch_123"
    assert len(shop.requests("charge a")) == 1


@pytest.mark.long
@pytest.mark.parametrize("limit", ["soft_time_limit", "time_limit"])
def test_a_worker_resumes_a_run_that_a_time_limit_has_left(broker: Broker, limit: str) -> None:
    shop = broker.shop
    shop.shut_gate("a")
    broker.worker()
    key = broker.send("a", **{limit: 2})
    assert "TimeLimitExceeded" in type(broker.result(key, "FAILURE")).__name__
    shop.open_gate("a")
    shop.start("-m", "effectlog", "worker", "shop", "--log", "shop:log")
    until(lambda: shop.run(key).state == "succeeded")
    assert (len(shop.requests("reserve a")), len(set(shop.requests("charge a")))) == (1, 1)


@pytest.mark.postgres
@pytest.mark.long
def test_a_message_is_kept_while_the_store_is_unavailable(broker: Broker) -> None:
    shop, server = broker.shop, Server()
    shop.environment["EFFECTLOG_STORE"] = server.url
    shop.edit("tasks.py", "countdown=10", "countdown=0.5")
    broker.worker()
    key = broker.send("a")
    broker.result(key, "RETRY")
    server.start()
    try:
        assert [broker.result(key)] == shop.requests("charge a")
    finally:
        server.stop(how=signal.SIGQUIT)


def test_a_poll_asks_again_in_each_turn(prefork: Broker) -> None:
    key = prefork.app.send_task("tasks.poll_order", kwargs={"order": "polled"}, ignore_result=True).id
    until(lambda: len(prefork.shop.requests("status polled")) >= 5)
    (prefork.shop.folder / "polled.settled").touch()
    turn = until(lambda: re.search(rf"returned {key} (\d+)", prefork.shop.output()))[1]
    assert len(set(prefork.shop.requests("status polled"))) == int(turn) + 1


RETRIES_INSIDE = """
from effectlog import durable_task
from shop import charge

@app.task
@durable_task(key="{order}", retry="caller")
def inside(order):
    raise inside.retry(exc=ValueError("busy"), countdown=0)

@app.task(autoretry_for=[ValueError], default_retry_delay=0)
@durable_task(key="{order}", retry="caller")
def automatic(order):
    charge(order)
"""


def test_retry_inside_a_durable_task_schedules_nothing_and_autoretry_around_it_works(broker: Broker) -> None:
    broker.shop.append("tasks.py", RETRIES_INSIDE)
    broker.worker()
    for task, deliveries in (("inside", 1), ("automatic", 4)):
        key = broker.app.send_task(f"tasks.{task}", ["declined"]).id
        broker.result(key, "FAILURE")
        assert broker.shop.output().count(f"began {key}") == deliveries
    assert len(broker.shop.requests("charge declined")) == 4
