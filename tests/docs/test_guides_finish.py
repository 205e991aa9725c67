"""Danger: a task that is copied from a guide gives up in an outage, loses a mail, or acts twice."""

from __future__ import annotations

import ast
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.down_provider import Provider, provider
from support.mail_server import OK, mail_server, reserved_port
from support.manual import read_page
from support.moved_time import DAY, HOUR, MINUTE, MovedTime, clock, log
from support.new_store import new_store
from support.polling import eventually
from support.snippets import code_blocks, run_snippet
from support.terminal import Terminal

from effectlog import EffectLog

__all__ = ["clock", "log", "provider"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_schedules")]

OUTAGE = 10 * MINUTE
STEP = 30
"""The least move of the clock, which spares the tests the first short pauses."""
Declare = Callable[..., dict[str, Any]]


@pytest.fixture
def store(tmp_path: Path) -> str:
    return new_store(tmp_path)


@pytest.fixture
def declare(tmp_path: Path) -> Declare:
    """Load a page's block without its demonstration, and with new bodies for the functions that send."""

    def load(page: str, block: int, bodies: dict[str, str], **names: Any) -> dict[str, Any]:
        tree = ast.parse(code_blocks(read_page(f"guides/{page}.md"), "py(?:thon)?")[block])
        tree.body = [one for one in tree.body if not isinstance(one, ast.With)]
        for one in tree.body:
            if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef) and one.name in bodies:
                one.body = ast.parse(bodies[one.name]).body
        (path := tmp_path / f"{page}.py").write_text(ast.unparse(tree), encoding="utf-8")
        return runpy.run_path(str(path), names, page)

    return load


async def test_a_reminder_that_is_due_in_an_outage_is_sent_once_afterwards(
    declare: Declare, clock: MovedTime, log: EffectLog, provider: Provider
) -> None:
    page = declare("long_running", 0, {"remind": "call('POST', f'day-{day}')"}, call=provider.call)
    provider.go_down("refused", DAY + OUTAGE)
    run = await log.enqueue(page["follow"], "A-42")
    async with log.worker():
        await clock.work(log, DAY + HOUR, STEP)
        assert {path: len(times) for path, times in provider.requests.items()} == {"day-0": 1}
        await run.send(page["delivered"].key("A-42"), "UPS", by="test")
        assert await run.result(timeout=30) == "UPS"


TRIP = {"post": "return agency(path, key)"}


@pytest.mark.parametrize("down_at", ["book/hotel", "cancel/hotel"])
async def test_a_trip_is_booked_and_undone_through_an_outage(
    declare: Declare, clock: MovedTime, log: EffectLog, provider: Provider, down_at: str
) -> None:
    def agency(path: str, key: str) -> str:
        if path == down_at and not provider.outage:
            provider.go_down("503", OUTAGE)
        if path == "book/car":
            raise page["SoldOut"]
        provider.call("POST", path, key)
        return path.removeprefix("book/")

    page = declare("compensation", 0, TRIP, agency=agency)
    await log.enqueue(page["trip"], 7)
    async with log.worker():
        await clock.work(log, HOUR, STEP)
    paths = ["book/flight", "book/hotel", "cancel/hotel", "cancel/flight"]
    assert list(provider.applied.items()) == [(path, 1) for path in paths]
    assert [path for path, times in provider.requests.items() if len(times) > 1] == [down_at]


async def test_a_booking_whose_key_the_agency_has_forgotten_is_held_and_not_resent(
    declare: Declare, clock: MovedTime, log: EffectLog, provider: Provider
) -> None:
    page = declare("compensation", 0, TRIP, agency=lambda path, key: str(provider.call("POST", path, key)))
    provider.go_down("timeouts", OUTAGE)
    run = await log.enqueue(page["trip"], 7)
    async with log.worker():
        await eventually(run.record, lambda record: record.error)
    sent = len(provider.requests["book/flight"])
    clock.advance(30 * HOUR)
    provider.keys.clear()
    async with log.worker():
        await clock.work(log, HOUR, STEP)
    assert (await run.record()).state == "held"
    assert (provider.applied, len(provider.requests["book/flight"])) == ({"book/flight": 1}, sent)


def test_each_start_tries_a_refused_invoice_again_and_doctor_fails_until_it_is_sent_or_closed(
    tmp_path: Path,
) -> None:
    job = code_blocks(read_page("guides/mail.md"), "py")[0]
    terminal = Terminal(tmp_path, str(tmp_path / "mail.db"))

    def start(answer: str) -> tuple[list[int], int, int]:
        """Return how often each address was tried, the number of delivered mails, and doctor's status."""
        with reserved_port() as port, mail_server(port, answer) as inboxes:
            done = run_snippet(job.replace("8025", str(port)), tmp_path)
        assert done.returncode == 0, done.stderr
        return list(inboxes.tries.values()), len(inboxes.mails), terminal.inside("doctor").code

    assert start("550 Daily quota exceeded") == start("550 No such user") == ([1, 1, 1], 0, 1)
    assert terminal.inside("cancel", "--key", "invoice:2", "--state", "failed").code == 0
    assert start(OK) == ([1, 1], 2, 0)
