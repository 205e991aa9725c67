"""Danger: a bulk action changes a run that its confirmation didn't count, or reports what it didn't do."""

from __future__ import annotations

import asyncio

import pytest
from support.page_shop import finish, greet, ship
from support.polling import eventually

from effectlog import EffectLog, durable_task, effect, signal
from effectlog.ui import runs as pages

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.slow]

ON_EACH_STORE = pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)


@effect(key="charge")
async def charge() -> None: ...


@signal(key="{what}")
async def news(what: str) -> None: ...


@durable_task(name="bulk.order")
async def order() -> None:
    await news("paid")
    await charge()
    await news("delivered")


async def states(*runs) -> list[str]:
    return [str((await run.record()).state) for run in runs]


async def work_until_waiting(log: EffectLog, *runs, attempts: int = 1) -> None:
    async with log.worker(tasks=[order]):
        for run in runs:
            await eventually(
                run.record, lambda one: (one.state, len(one.attempts)) == ("waiting", attempts), timeout=30
            )


async def confirm(page, button: str) -> str:
    """Press the button, reload the result, and return its text. The reload must not post."""
    await page.get_by_role("button", name=button).click()
    result, methods = await page.inner_text("main"), set()
    page.on("request", lambda request: methods.add(request.method))
    await page.reload()
    assert (methods, await page.inner_text("main")) == ({"GET"}, result)
    return result


@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_cancel_all_spares_an_older_run_that_began_to_wait_after_the_count(log, site, visit) -> None:
    older = await log.enqueue(order)
    await older.cancel()
    counted = [await log.enqueue(order) for _ in range(2)]
    await work_until_waiting(log, *counted)
    page = await visit(f"{site}runs?state=waiting")
    await page.get_by_role("link", name="Cancel all of them").click()
    assert await page.inner_text("h1") == "Cancel 2 runs?"
    await older.retry()
    await work_until_waiting(log, older)
    result = await confirm(page, "Cancel them")
    assert await states(older, *counted) == ["waiting", "cancelled", "cancelled"]
    assert "Cancel: 2 runs done" in result


async def test_a_counted_run_that_was_charged_since_is_left_out_and_named(log, site, visit) -> None:
    moved, same = [await log.enqueue(order.with_options(idempotency_key=key)) for key in ("A-1", "A-2")]
    await work_until_waiting(log, moved, same)
    page = await visit(f"{site}cancel?state=waiting")
    assert "already sent" not in await page.inner_text("main")
    await log.send(moved.id, "paid", None, by="ann")
    await work_until_waiting(log, moved, attempts=2)
    result = await confirm(page, "Cancel them")
    assert await states(moved, same) == ["waiting", "cancelled"]
    assert ("1 run done" in result, "1 run left out: changed since the count. See A-1" in result) == (
        True,
        True,
    )
    await page.get_by_role("link", name="Count the runs that match now").click()
    assert "Effects were already sent by 1 run" in await page.inner_text("main")


async def test_cancelling_a_tasks_runs_counts_and_reports_only_the_unfinished(log, site, visit) -> None:
    async with log.worker(tasks=[greet]):
        for name in "abc":
            await (await log.enqueue(greet, name)).result(30)
    await log.enqueue(greet, "d")
    page = await visit(f"{site}cancel?task=page.greet")
    assert await page.inner_text("h1") == "Cancel 1 run?"
    assert "Cancel: 1 run done" in await confirm(page, "Cancel them")
    for link in ("cancel?task=page.greet", "retry?state=succeeded"):
        await page.goto(site + link)
        assert "No runs match these filters and can be" in await page.inner_text("main")


async def test_a_running_run_is_reported_as_asked_to_stop_and_not_as_cancelled(log, site, visit) -> None:
    begun, ends = asyncio.Event(), asyncio.Event()

    @effect(key="slow")
    async def slow() -> None:
        begun.set()
        await ends.wait()

    @durable_task(name="bulk.slow")
    async def works() -> None:
        await slow()

    async with log.worker(tasks=[works]):
        await log.enqueue(works)
        await begun.wait()
        try:
            result = await confirm(await visit(f"{site}cancel?task=bulk.slow"), "Cancel them")
        finally:
            ends.set()
    assert ("0 runs done" in result, "1 running run asked to stop" in result) == (True, True)


@pytest.mark.parametrize("action", ["Retry", "Cancel"])
async def test_of_more_matches_than_a_page_counts_only_the_counted_change_in_all_chunks(
    log, site, visit, monkeypatch, action
) -> None:
    monkeypatch.setattr(pages, "MOST", 5)
    monkeypatch.setattr(pages, "_CHUNK", 2)
    runs = [await log.enqueue(ship, str(number), "down") for number in range(7)]
    if action == "Retry":
        await finish(log, *runs)
    page = await visit(f"{site}{action.lower()}?task=page.ship")
    assert await page.inner_text("h1") == f"{action} 5 runs?"
    assert "More runs match" in await page.inner_text("[role=alert]")
    assert f"{action}: 5 runs done" in await confirm(page, f"{action} them")
    expected = {"Retry": ["pending"] * 5 + ["failed"] * 2, "Cancel": ["pending"] * 2 + ["cancelled"] * 5}
    assert await states(*runs) == expected[action]
    await page.get_by_role("link", name="Count the runs that match now").click()
    assert await page.inner_text("h1") == f"{action} 2 runs?"
    assert "That was all of them" in await confirm(page, f"{action} them")


async def test_a_second_tab_retries_no_run_that_has_failed_again_or_was_closed(log, site, visit) -> None:
    again, closed, same = runs = [await log.enqueue(ship, str(number), "down") for number in range(3)]
    await finish(log, *runs)
    page = await visit(f"{site}retry?state=failed")
    await again.retry()
    await finish(log, again)
    await log.run_service.cancel(closed.id, failed_in=1)
    result = await confirm(page, "Retry them")
    assert await states(again, closed, same) == ["failed", "cancelled", "pending"]
    assert ("1 run done" in result, "2 runs left out" in result) == (True, True)


@pytest.mark.gate_runs("*")
@ON_EACH_STORE
async def test_each_status_is_a_cause_whose_retry_takes_the_runs_that_it_shows(log, site, visit) -> None:
    whys = [f"HTTP {status} from the gateway" for status in (503, 503, 503, 503, 401, 401)]
    runs = [await log.enqueue(ship, str(400 + number), why) for number, why in enumerate(whys)]
    await finish(log, *runs)
    page = await visit(site)
    assert await page.locator("td[data-th=Runs]").all_inner_texts() == ["4", "2"]
    await page.get_by_role("row").filter(has_text="HTTP 503").get_by_role("link", name="Retry").click()
    assert "Retry: 4 runs done" in await confirm(page, "Retry them")
    assert await states(*runs) == ["pending"] * 4 + ["failed"] * 2


async def test_reloading_the_result_of_an_erasure_shows_it_again(log, mounted, visit) -> None:
    run = await log.enqueue(ship, "1", "down")
    await finish(log, run)
    site = await mounted(lambda *_: "ann", extra_actions=["erase"])
    assert "Erased 1 run" in await confirm(await visit(f"{site}runs/{run.id}/erase"), "Erase 1 run")


async def test_an_edited_form_changes_no_run_of_a_task_that_the_visitor_may_not_cancel(log, desk) -> None:
    own, other = await log.enqueue(greet, "Ann"), await log.enqueue(order)
    client = desk(lambda _request, _action, task: "bob" if task == "page.greet" else None)
    await client.post("/cancel?task=page.greet", data={"runs": f"{own.id}.0 {other.id}.0"})
    assert await states(own, other) == ["cancelled", "pending"]
