"""Danger: the dashboard misreads what a person has typed, or hides what another has decided."""

from __future__ import annotations

import asyncio
import re
from collections import Counter

import pytest
from support.page_shop import finish, first_id, pay_out
from support.polling import eventually
from support.terminal import Terminal

from effectlog import Destination, EffectLog, NotApplied, durable_task, effect, operation_id
from effectlog.ui import one_run

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.slow]

ON_EACH_STORE = pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC"
REQUESTS = Counter[str]()


@pytest.fixture(autouse=True)
def _no_requests_yet() -> None:
    REQUESTS.clear()


@effect(name="typed.take_money", key="charge:{order}", destination=Destination("stripe"), in_doubt="hold")
async def charge(order: str, lost: int) -> str:
    REQUESTS[order] += 1
    if REQUESTS[order] <= lost:
        raise TimeoutError
    return f"ch_{operation_id()}"


@durable_task(name="typed.sell", key="order:{order}")
async def sell(order: str, lost: int = 1) -> str:
    return await charge(order, lost)


async def in_doubt(log: EffectLog, order: str = "A-3", lost: int = 1):
    """Return a held run, and the path of its form."""
    await finish(log, run := await log.enqueue(sell, order, lost))
    return run, f"runs/{run.id}/resolve?effect={await first_id(run)}"


async def decide(page, choice: str, result: str = "", evidence: str = "") -> str:
    await page.get_by_role("radio", name=choice).check()
    await page.get_by_label("its result").fill(result)
    await page.get_by_label("Evidence").fill(evidence)
    await page.get_by_role("button", name="Store the decision").click()
    return await page.inner_text("main")


async def asked(log: EffectLog, task, *arguments):
    await finish(log, run := await log.enqueue(task, *arguments))
    return run, f"runs/{run.id}/questions/{(await run.record()).questions[0].id}"


async def test_the_filter_finds_doubts_as_people_type_and_never_gives_a_false_all_clear(log, site, visit):
    for order in ("A-1", "A-2", "B-1"):
        await in_doubt(log, order)
    page = await visit(f"{site}doubts")
    typed = [("Stripe", "", 3), ("", "charge ", 3), (" str", "Take_Money", 3), ("", "a-", 2), ("bank", "", 0)]
    for destination, name, count in typed:
        await page.get_by_label("Destination").fill(destination)
        await page.get_by_label("Effect").fill(name)
        await page.get_by_role("button", name="Filter").click()
        assert await page.locator("tbody tr").count() == count, (destination, name)
    assert await page.locator(".good").count() == 0
    await page.get_by_role("link", name="Show all doubts").click()
    assert await page.locator("tbody tr").count() == 3
    await page.goto(f"{site}runs?task=typed.sell%20")
    assert await page.locator("tbody tr").count() == 3


@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_it_did_not_happen_stays_on_the_runs_page_after_the_resend(log, mounted, visit) -> None:
    site = await mounted(lambda _request, action, _name: None if action == "values" else "ann")
    run, form = await in_doubt(log)
    page = await visit(site + form)
    before = await decide(page, "It did not happen", evidence="not in the statement")
    (decision,) = re.findall(rf"It did not happen: decided by ann at {TIME}", before)
    async with log.worker():
        await run.result(30)
    await page.reload()
    after = await page.inner_text("main")
    assert (after.count("decided by"), decision in after, "not in the statement" in after) == (1, True, True)
    viewer = await visit(await mounted(lambda _, action, __: action == "look" and "bob") + f"runs/{run.id}")
    shown = await viewer.inner_text("main")
    assert (decision in shown, "not in the statement" in shown) == (True, False)


async def test_a_decision_of_a_program_is_shown_too(log, site, visit) -> None:
    run, _ = await in_doubt(log)
    await log.resolve(run.id, "charge:A-3", NotApplied(), by="nightly job")
    page = await visit(f"{site}runs/{run.id}")
    assert re.search(rf"It did not happen: decided by nightly job at {TIME}", await page.inner_text("main"))
    async with log.worker():
        await run.result(30)
    await page.reload()
    assert "It did not happen: decided by nightly job." in await page.inner_text("main")


@pytest.mark.parametrize("then", ["not yet resent", "resent", "in doubt again"])
async def test_a_second_tab_learns_who_has_answered_that_it_did_not_happen(log, site, visit, then) -> None:
    run, form = await in_doubt(log, lost=2 if then == "in doubt again" else 1)
    ann, eve = [await visit(site + form, who) for who in ("ann", "eve")]
    await decide(ann, "It did not happen")
    if then != "not yet resent":
        async with log.worker():
            await eventually(run.record, lambda one: len(one.attempts) == 2 and one.attempts[1].ended_at)
    before = await run.record()
    shown = await decide(eve, "It happened", "ch_1")
    assert "Your answer was not stored" in await eve.inner_text("[role=alert]")
    assert re.search(rf"It did not happen: decided by ann at {TIME}", shown)
    assert (await run.record()).effects == before.effects
    assert await eve.locator("input:checked").count() == 0


@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_a_rejection_is_shown_with_its_reason_and_time(log, site, visit) -> None:
    _, form = await asked(log, pay_out, "DE1", 700)
    ann, eve = [await visit(site + form, who) for who in ("ann", "eve")]
    await ann.get_by_label("Reason").fill("wrong <b>account")
    await ann.get_by_role("button", name="Reject").click()
    shown = await ann.get_by_role("region", name="Questions").inner_text()
    assert re.search(rf"rejected by ann\s+{TIME}\s+wrong <b>account", shown)
    await eve.get_by_role("button", name="Approve").click()
    assert "rejected by ann" in await eve.inner_text("[role=alert]")


async def test_a_result_beside_it_did_not_happen_is_refused_and_nothing_is_sent_again(log, site, visit):
    run, form = await in_doubt(log)
    page = await visit(site + form)
    assert 'Choose "It happened", or delete the result' in await decide(page, "It did not happen", '"ch_1"')
    assert (await run.record()).effects[0].in_doubt
    await page.get_by_role("radio", name="It happened").check()
    await page.get_by_role("button", name="Store the decision").click()
    async with log.worker():
        assert (await run.result(30), REQUESTS["A-3"]) == ("ch_1", 1)


async def test_approve_beside_a_reason_to_reject_is_refused(log, site, visit) -> None:
    run, form = await asked(log, pay_out, "DE1", 700)
    page = await visit(site + form)
    await page.get_by_label("Reason").fill("wrong account")
    await page.get_by_role("button", name="Approve").click()
    assert (await run.record()).questions[0].open
    await page.get_by_role("button", name="Reject").click()
    assert (await run.record()).questions[0].reason == "wrong account"


async def test_the_result_of_an_effect_that_returns_text_needs_no_quotes(log, site, visit) -> None:
    page = await visit(site)
    for number, (typed, result) in enumerate([("ch_A-3\n", "ch_A-3"), ("0042", "0042"), ('"42"', "42")]):
        run, form = await in_doubt(log, str(number))
        await page.goto(site + form)
        assert "It happened: decided by ann" in await decide(page, "It happened", typed)
        assert (await run.record()).effects[0].result == result


async def test_a_run_that_ends_while_its_page_is_built_is_on_no_worker_none(log, site, visit, monkeypatch):
    begun, ends, status_of = asyncio.Event(), asyncio.Event(), one_run.status_of

    @durable_task(name="typed.brief")
    async def brief() -> None:
        begun.set()
        await ends.wait()

    async def after_the_end(*given):
        ends.set()
        await run.result(30)
        return await status_of(*given)

    async with log.worker(tasks=[brief]):
        run = await log.enqueue(brief)
        await begun.wait()
        monkeypatch.setattr(one_run, "status_of", after_the_end)
        page = await visit(f"{site}runs/{run.id}")
    assert await page.locator(".banner").all_inner_texts() == []


async def test_an_answer_to_an_expired_question_is_told_so(log, site, visit) -> None:
    @effect(key="wire", approval="Wire it?", approval_within=0.2)
    async def wire() -> None: ...

    @durable_task(name="typed.wires")
    async def wires() -> None:
        await wire()

    async with log.worker(tasks=[wires]):
        run = await log.enqueue(wires)
        (question,) = (await eventually(run.record, lambda one: one.state.ended, timeout=30)).questions
    page = await visit(f"{site}runs/{run.id}/questions/{question.id}")
    # The form, as a tab that was opened in time still has it.
    await page.evaluate(
        """document.body.innerHTML = '<form method=post><button name=answer value=approve>Approve</button>'"""
    )
    await page.get_by_role("button", name="Approve").click()
    alert = await page.inner_text("[role=alert]")
    assert ("has expired" in alert, "first answer" in alert) == (True, False)


async def test_a_run_that_was_cancelled_while_held_shows_no_error(log, site, visit) -> None:
    run, _ = await asked(log, pay_out, "DE1", 700)
    page = await visit(f"{site}runs/{run.id}")
    reason = await page.locator("dt:text-is('Reason') + dd").inner_text()
    await page.get_by_role("link", name="Cancel the run").click()
    await page.get_by_role("button", name="Cancel it").click()
    assert "Error" not in await page.inner_text(".facts")
    for path in ("runs", f"runs/{run.id}/retry"):
        await page.goto(site + path)
        assert reason[:30] not in await page.inner_text("main")


async def test_a_read_only_dashboard_says_so_also_where_it_refuses(log, store, tmp_path, visit) -> None:
    _, form = await in_doubt(log)
    with Terminal(tmp_path, store).start("ui", "--port", "0", "--read-only") as process:
        try:
            page = await visit(process.stdout.readline().split()[-1])
            assert "Read-only" in await page.inner_text("header")
            assert (await page.goto(page.url + form)).status == 403
            assert "without --read-only" in await page.inner_text("header")
        finally:
            process.terminate()
