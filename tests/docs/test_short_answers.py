"""Danger: a few lines or a sentence of the manual send twice, hide a doubt, or stop other work."""

from __future__ import annotations

import asyncio
import enum
from collections import Counter
from datetime import UTC, datetime, timedelta
from types import ModuleType

import pytest
from support.down_provider import provider
from support.manual import read_page
from support.moved_time import HOUR, MINUTE
from support.page_outage import Scene, clock, movable_clock, scene
from support.snippets import code_blocks

from effectlog import Retry, RunFailed, RunHeld, RunNotFound, durable_task, effect, fact
from effectlog.clients.failures import NOT_SENT

__all__ = ["clock", "movable_clock", "provider", "scene"]

AROUND = """
from datetime import UTC, datetime
from effectlog import Retry, current_log, durable_task, effect
from effectlog.clients.failures import NOT_SENT

@effect(key="text", in_doubt="resend", not_applied=NOT_SENT)
def send_text(order):
    send("POST", "text")

shipped = []
ship = effect(key="ship", name="short answers: ship", in_doubt="resend")(lambda order: shipped.append(order))
"""
"""What the page's excerpts leave out."""


@pytest.fixture
def page(scene: Scene) -> ModuleType:
    code = AROUND + "\n".join(code_blocks(read_page("reference/runs.md"), "py"))
    module = scene.load("short_answers", code, {"-> None: ...": '-> None: send("POST", "text")'})
    module.log = scene.log
    return module


def finish(scene: Scene) -> dict[str, str]:
    with scene.log.sync.worker():
        scene.let_workers_finish()
    return {run.task.rpartition(".")[2]: run.state for run in scene.log.sync.list_runs()}


@pytest.mark.parametrize(
    ("outage", "seconds", "end", "applied", "doubts"),
    [
        ("refused", 0.1 * MINUTE, "succeeded", 1, 0),
        ("refused", HOUR, "failed", 0, 0),
        ("timeouts", HOUR, "failed", 2, 1),
    ],
)
def test_a_late_message_is_dropped_and_its_doubt_stays_visible(
    scene: Scene, page: ModuleType, outage: str, seconds: float, end: str, applied: int, doubts: int
) -> None:
    class Moved(datetime):
        @classmethod
        def now(cls, zone):
            return datetime.fromtimestamp(scene.clock.wall(), zone)

    page.datetime = Moved
    scene.provider.go_down(outage, seconds)
    scene.log.sync.enqueue(page.announce, "A-1", Moved.now(UTC) + timedelta(minutes=1))
    assert finish(scene) == {"announce": end}
    assert (scene.provider.applied["text"], len(scene.log.sync.list_doubts())) == (applied, doubts)


def test_a_lost_answer_holds_only_the_text_and_the_order_ships(scene: Scene, page: ModuleType) -> None:
    scene.provider.go_down("timeouts", HOUR)
    scene.log.sync.enqueue(page.fulfil, "A-1")
    assert finish(scene) == {"fulfil": "succeeded", "text_customer": "held"}
    assert (scene.provider.applied, page.shipped) == ({"text": 1}, ["A-1"])


def test_a_cancel_from_an_api_says_whether_it_came_in_time(scene: Scene, page: ModuleType) -> None:
    scene.log.sync.enqueue_many(page.fulfil, [("A-1",), ("A-2",)])
    assert asyncio.run(page.cancel_order("A-1")) == "cancelled"
    finish(scene)
    assert (asyncio.run(page.cancel_order("A-2")), page.shipped) == ("succeeded", ["A-2"])
    with pytest.raises(RunNotFound):
        asyncio.run(page.cancel_order("A-3"))


@pytest.mark.slow
def test_a_patient_run_with_short_pauses_fails_within_an_hour(scene: Scene) -> None:
    @durable_task(retry=Retry.patient(max_delay=10))
    def hurried() -> None:
        scene.provider.call("POST", "text")

    scene.provider.go_down("refused", HOUR)
    scene.log.sync.enqueue(hurried)
    assert finish(scene) == {"hurried": "failed"}


def test_only_a_token_that_the_effect_fetches_itself_is_renewed(effect_log) -> None:
    tokens, sent = iter(range(9)), []

    @effect(key="upload", in_doubt="resend", not_applied=NOT_SENT)
    def upload(recorded: int) -> None:
        sent.append((recorded, next(tokens)))
        raise ConnectionRefusedError

    @durable_task(key="upload", retry="caller")
    def job() -> None:
        upload(fact("token", lambda: next(tokens)))

    for _ in range(2):
        with pytest.raises(ConnectionRefusedError):
            job()
    assert sent == [(0, 1), (0, 2)]


class Plan(str, enum.Enum):  # noqa: UP042 - the page's case
    GOLD = "gold"


def test_an_enums_member_and_its_value_give_two_keys(effect_log) -> None:
    @durable_task(key="plan:{plan}")
    def book(plan: str) -> None: ...

    book(Plan.GOLD)
    book("gold")
    assert len(effect_log.sync.list_runs()) == 2


# What on_divergence="hold" prevents, and its price.


def providers(refusing: set[str]):
    paid = Counter()

    @effect(key="pay:{name}", in_doubt="hold", not_applied=NOT_SENT)
    def pay(name: str) -> None:
        if name in refusing:
            refusing.remove(name)
            raise ConnectionRefusedError
        paid[name] += 1

    return pay, paid


def test_a_retry_does_not_pay_the_first_provider_too(effect_log) -> None:
    pay, paid = providers({"a"})

    @durable_task(key="order", retry=Retry(max_attempts=2, delay=0))
    def sell() -> None:
        try:
            pay("a")
        except ConnectionRefusedError:
            pay("b")
        raise RuntimeError("database is locked")

    with pytest.raises(RunFailed):
        sell()
    assert paid == {"b": 1}


def test_a_loop_that_catches_refusals_and_raises_no_group_is_held(effect_log) -> None:
    pay, paid = providers({"a"})

    @durable_task(key="batch", retry=Retry(max_attempts=2, delay=0))
    def pay_all() -> None:
        unpaid = []
        for name in "ab":
            try:
                pay(name)
            except ConnectionRefusedError:
                unpaid.append(name)
        if unpaid:
            raise RuntimeError(f"{unpaid} are unpaid")

    with pytest.raises(RunHeld):
        pay_all()
    assert paid == {"b": 1}
