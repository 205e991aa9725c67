"""Danger: under the manual's recipes, a busy or silent provider needs a person, or stops other jobs."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from pathlib import Path

import pytest
from support import peers
from support.down_provider import provider
from support.manual import read_page, saved_files
from support.moved_time import HOUR, MINUTE
from support.page_outage import Scene, clock, movable_clock, scene
from support.polling import eventually, eventually_sync
from support.snippets import code_blocks

import effectlog
from effectlog import Destination, RunFailed, durable_task, effect
from effectlog.clients import failures

__all__ = ["clock", "movable_clock", "provider", "scene"]
pytestmark = pytest.mark.slow
CHECKLIST = read_page("production.md")


def block(page: str, word: str) -> str:
    (code,) = (code for code in code_blocks(read_page(page), "python") if word in code)
    return code


def patient(function, **options):
    @durable_task(name=f"busy.{function.__name__}", retry="patient", **options)
    def job(*arguments: str) -> None:
        function(*arguments)

    return job


def finish(scene: Scene, step: float = 0.0) -> Counter[str]:
    with scene.log.sync.worker():
        asyncio.run(scene.clock.work(scene.log, step=step))
    return Counter(run.state for run in scene.log.sync.list_runs(limit=1000))


@pytest.mark.parametrize("policy", ["resend", "hold"])
@pytest.mark.parametrize("page", ["concepts.md", "reference/errors.md", "llms.txt"])
def test_the_pages_declaration_outlasts_two_hours_of_429(scene: Scene, page: str, policy: str) -> None:
    text = read_page(page) if page != "llms.txt" else Path(effectlog.__file__).with_name(page).read_text()
    (declared,) = re.findall(r"`not_applied=(\(NOT_SENT, http_status.*?)`", text)

    @effect(key="mail", in_doubt=policy, not_applied=eval(declared, vars(failures).copy()))
    def mail() -> None:
        scene.provider.call("POST", "mail")

    scene.provider.go_down("429", 2 * HOUR)
    scene.log.sync.enqueue(patient(mail))
    assert (finish(scene), scene.provider.applied) == ({"succeeded": 1}, {"mail": 1})
    assert scene.provider.requests["mail"][-1] - scene.provider.up_at < 6 * MINUTE


def test_a_read_that_cant_connect_repeats_the_write_before_it(scene: Scene) -> None:
    @effect(key="pay", in_doubt="hold", not_applied=failures.NOT_SENT)
    def pay() -> None:
        if scene.provider.call("POST", "pay") == 1:
            scene.provider.go_down("refused", 0.5 * MINUTE)
        scene.provider.call("GET", "pay")

    scene.log.sync.enqueue(patient(pay))
    assert (finish(scene), scene.provider.applied) == ({"succeeded": 1}, {"pay": 2})


def test_the_banks_429_leaves_no_doubt(scene: Scene) -> None:
    with peers.scripted((429, "{}"), (200, '{"id": "tx_1"}')) as (url, _):
        shop = scene.load(
            "shop", saved_files(read_page("guides/http.md"))["shop.py"], {"http://127.0.0.1:8000": url}
        )
        with shop.client:
            with pytest.raises(RunFailed):
                shop.pay("A-1", "visa")
            assert (scene.log.sync.list_doubts(), shop.pay("A-1", "visa")) == ([], "A-1 is paid by tx_1")


@pytest.mark.parametrize(
    ("answers", "state"),
    [([*[(503, "{}"), None] * 4, (200, "{}")], "succeeded"), ([(503, "{}"), (410, "{}")], "failed")],
    ids=["back", "gone"],
)
def test_a_customers_webhook_needs_no_person_and_keeps_its_id(
    scene: Scene, answers: list, state: str
) -> None:
    page = scene.load("webhooks", block("operations/rate_limits.md", "announce"))
    with peers.scripted(*answers) as (url, received):
        scene.log.sync.enqueue(page.announce, "acme", "A-42", url)
        assert finish(scene, step=5) == {state: 1}
    assert (len(received), len(set(received)), scene.log.sync.list_doubts()) == (len(answers), 1, [])


# --- The checklist ------------------------------------------------------------------------------------------

(BREAKER,) = re.findall(r"`(Destination\(.*pause_after=.*?)`", CHECKLIST)


def mails(scene: Scene, destination: Destination | None, count: int, dead: str = "") -> None:
    @effect(key="mail", destination=destination, in_doubt="resend", not_applied=failures.NOT_SENT)
    def mail(to: str) -> None:
        if dead and to.startswith(dead):
            raise TimeoutError
        scene.provider.call("POST", to)

    scene.log.sync.enqueue_many(patient(mail, concurrency=1), [(f"to{number}",) for number in range(count)])


@pytest.mark.gate_runs("with")
@pytest.mark.parametrize(
    ("breaker", "end"), [("None", "held"), (BREAKER, "succeeded")], ids=["without", "with"]
)
def test_only_the_circuit_breaker_gets_every_mail_through_two_hours_of_503(
    scene: Scene, breaker: str, end: str
) -> None:
    scene.provider.go_down("503", 2 * HOUR)
    mails(scene, eval(breaker), 15)
    assert finish(scene, step=30) == {end: 15}
    assert list(scene.provider.applied.values()) == [1] * (15 if end == "succeeded" else 0)


def test_with_a_circuit_breaker_one_dead_endpoint_pauses_the_others(scene: Scene) -> None:
    mails(scene, eval(BREAKER), 6, dead="to")
    with scene.log.sync.worker():
        (limit,) = eventually_sync(lambda: [one for one in scene.log.sync.list_limits() if one.paused_until])
    assert limit.name == "mail"


@pytest.mark.parametrize(("limit", "hanging", "reset_passes"), [(None, 4, False), (3, 3, True)])
async def test_a_limit_below_the_slots_lets_a_reset_pass_a_hanging_provider(
    scene: Scene, limit: int | None, hanging: int, reset_passes: bool
) -> None:
    started, answered = [], asyncio.Event()

    @durable_task(name="busy.ship", retry="patient", concurrency=limit)
    async def ship(order: int) -> None:
        started.append(order)
        await answered.wait()

    @durable_task(name="busy.reset")
    async def reset() -> bool:
        return not answered.is_set()

    await scene.log.enqueue_many(ship, [(order,) for order in range(8)])
    run = await scene.log.enqueue(reset)
    async with scene.log.worker(concurrency=4):
        await eventually(lambda: len(started) == hanging)
        if not reset_passes:
            answered.set()
        assert await run.result(timeout=30) is reset_passes
        answered.set()
