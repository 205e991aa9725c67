"""Danger: the page offers a retry that would only replay a ``final=`` error, or trusts safe text."""

from __future__ import annotations

import contextlib
import re
from datetime import timedelta
from typing import Any

import pytest
from markupsafe import Markup

from effectlog import EffectLog, Retry, RunFailed, RunHeld, durable_task, effect, fact
from effectlog._tools.doctor.examination import examine

pytestmark = pytest.mark.asyncio(loop_scope="session")


@effect(key="pay", final=LookupError)
def pay(final: bool) -> None:
    raise LookupError if final else ValueError


@durable_task(key="{final}", retry=Retry(max_attempts=1))
def order(final: bool) -> None:
    pay(final) if final else pay.__wrapped__(final)


@pytest.mark.parametrize("final", [False, True])
async def test_a_retry_is_offered_only_if_it_could_help(log: EffectLog, desk: Any, final: bool) -> None:
    with pytest.raises(RunFailed) as failed:
        await log.run(order, final)
    for path in ("/", f"/runs/{failed.value.run_id}"):
        text = (await desk().get(path)).text
        assert ("/retry" in text, " applied" in text) == (not final, final)
    health = await examine(log.run_service, timedelta(days=1))
    assert ["retry" in advice for advice in health.problems] == [True] * (not final)


async def test_a_declined_card_gets_advice_and_no_red_button(log: EffectLog, desk: Any) -> None:
    with pytest.raises(RunFailed) as failed:
        await log.run(order, True)
    client, run = desk(extra_actions=["erase"]), f"/runs/{failed.value.run_id}"
    assert ">View<" in (await client.get("/")).text
    for path in ("/runs?state=failed", run):
        text = (await client.get(path)).text
        assert f'<a class="quiet" href="{run}/erase">' in text
        assert "danger" not in text
        assert ">Retry" not in text
    assert "Nothing was applied. To try other values" in text


@effect(key="charge:{provider}", not_applied=ConnectionRefusedError, in_doubt="resend")
def charge(provider: str) -> None:
    if provider != "<b>":
        raise ConnectionRefusedError


@durable_task(retry=Retry(max_attempts=1))
def fails_over() -> None:
    with contextlib.suppress(ConnectionRefusedError):
        charge("a")
    charge("<b>")
    charge("fee")


async def test_the_page_says_why_a_retry_leaves_an_effect_unsent(log: EffectLog, desk: Any) -> None:
    with pytest.raises(RunFailed) as failed:
        await log.run(fails_over)
    text = (await desk().get(f"/runs/{failed.value.run_id}")).text
    (row,) = (
        row for row in text.split("<tr>") if "Its error is replayed, because the task went on to" in row
    )
    assert "charge:a" in row
    assert "charge:&lt;b&gt;" in row


@effect(key="render", approval="Send {text}?", approval_if=lambda text: "ask" in text)
def render(text: Any) -> Any:
    return [text] if "list" in text else text


@durable_task
def shows(text: Any) -> Any:
    fact("f", lambda: text)
    return render(text)


@pytest.mark.parametrize("kind", ["plain", "list", "ask"])
async def test_safe_text_is_escaped_on_the_page(log: EffectLog, desk: Any, kind: str) -> None:
    run = await log.enqueue(shows, Markup("<blink>{}").format(kind))
    async with log.worker():
        with contextlib.suppress(RunHeld):
            await run.result(10)
    pages = [(await desk().get(path)).text for path in ("/", f"/runs/{run.id}")]
    assert "&lt;blink" in pages[1]
    assert "<blink" not in "".join(pages)


@effect(key="send", in_doubt="resend", not_applied=ConnectionRefusedError)
def send(lost: bool) -> None:
    raise TimeoutError if lost else ConnectionRefusedError


@durable_task(key="send:{number}", retry=Retry(max_attempts=1))
def sends(number: int, lost: bool = False) -> None:
    send(lost)


@durable_task
def falls_back(number: int) -> None:
    with contextlib.suppress(RunFailed):
        sends(number)
    charge("<b>")


async def test_retry_all_names_the_doubts_and_spares_a_run_that_another_has_replaced(log, desk) -> None:
    await log.run(falls_back, 1)
    for arguments in ((2, True), (3,)):
        with pytest.raises(RunFailed):
            await log.run(sends, *arguments)
    client, path = desk(), "/retry?state=failed"
    form = (await client.get(path)).text
    assert "A retry may send 1 effect in doubt again" in form
    await client.post(path, data={"runs": re.search(r'"runs" value="(.*?)"', form)[1]})
    assert [run.idempotency_key for run in await log.list_runs(state="failed")] == ["send:1"]


@durable_task(key="inner")
def inner() -> None:
    charge("<b>")
    pay(True)


@durable_task
def outer() -> None:
    inner()


async def test_the_step_shows_no_key_of_a_run_that_the_visitor_may_not_see(log, desk) -> None:
    with pytest.raises(RunFailed) as failed:
        await log.run(outer)
    path = f"/runs/{failed.value.run_id}"
    assert "charge:&lt;b&gt;" in (await desk().get(path)).text
    text = (await desk(lambda _request, _action, task: task == outer.spec.name and "bob").get(path)).text
    assert ("Half done" in text, "charge:" in text) == (True, False)
