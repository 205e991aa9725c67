"""Danger: an operator can't find the order, the store or the next step, and presses the wrong button."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import timedelta
from html import unescape

import pytest
from starlette.exceptions import HTTPException
from support.ghost import paused
from support.page_shop import finish, fulfil, fulfil_many, greet, pay_out, ship

from effectlog import Retry, RunHeld, durable_task, effect
from effectlog._base.model import MarkKind, MarkRecord
from effectlog.ui.timeline import Timeline

pytestmark = pytest.mark.asyncio(loop_scope="session")


@durable_task(retry=Retry(max_attempts=1))
async def in_a_script() -> None:
    raise type("CardDeclined", (Exception,), {"__module__": "__main__"})("it is a second effect")


async def settled(log, task, *args, key=None):
    run = await log.enqueue(task.with_options(idempotency_key=key), *args)
    await finish(log, run)
    return await run.record()


def text_of(html: str) -> str:
    return unescape(re.sub(r"<[^>]+>", "", html))


@pytest.mark.parametrize(
    ("call", "action"),
    [((fulfil, "A"), "Decide"), ((pay_out, "DE1", 5), "Answer"), ((ship, "A", "502"), "Retry")],
)
async def test_the_first_button_is_the_needed_one_in_the_banner(log, desk, call, action):
    path = f"/runs/{(await settled(log, *call)).id}"
    client = desk(extra_actions=["erase"])
    banner, _, rest = (await client.get(path)).text.partition("</div>")
    assert re.findall(r'class="act[^>]*>(\w+)', banner.partition('class="banner')[2]) == [action]
    destructive = re.findall(r'class="(?:act danger|quiet)" href="([^"]+)', rest)
    expected = ["cancel?state=failed", "erase"] if action == "Retry" else ["cancel"]
    assert destructive == [f"{path}/{one}" for one in expected]
    for link in destructive:
        assert 'class="main danger"' in (await client.get(link)).text
    assert 'class="act"' not in (await desk(lambda _, right, __: right == "look").get(path)).text


async def test_many_doubts_get_the_command_with_its_condition_and_no_button(log, desk):
    advice = (
        "If the provider has confirmed that none arrived, or a copy is harmless, 'effectlog resolve --effect"
    )
    for count in range(1, 6):
        await settled(log, fulfil, f"A-{count}")
        for path in ("/", "/doubts"):
            html = (await desk().get(path)).text
            assert (advice in text_of(html), 'method="post"' in html) == (count == 5, False)


@pytest.mark.slow
async def test_enter_in_a_reason_approves_nothing_and_a_rejection_gets_no_retry(log, site, visit, desk):
    run = await settled(log, pay_out, "DE1", 5)
    page = await visit(f"{site}runs/{run.id}/questions/{run.questions[0].id}")
    await page.get_by_label("Reason").press("Enter")
    await page.locator("button.danger").click()
    assert "rejected by ann" in await page.inner_text("main")
    await finish(log, await log.get_run(run.id))
    (cause,) = set(re.findall(r"cause=\w+", (await desk().get("/")).text))
    for path in ("/", f"/runs/{run.id}", f"/runs?{cause}"):
        assert "/retry" not in (await desk().get(path)).text


async def test_rows_begin_with_the_key_and_the_totals_come_first(log, desk):
    await settled(log, pay_out, "DE1", 5, key="refund:1")
    await settled(log, fulfil, "A", key="<b>order")
    names = ["refund:1", "<b>order", f"run {(await settled(log, fulfil, 'B')).id[-8:]}"]
    for path, expected in (("/runs", names[::-1]), ("/doubts", names[1:]), ("/", names)):
        html = (await desk().get(path)).text
        assert list(map(text_of, re.findall(r"<tr>\s*<td[^>]*>(<a.*?</a>)", html))) == expected
    assert html.index("state=succeeded") < html.index("<table")


async def test_the_title_counts_each_run_that_needs_a_person_once(log, desk, monkeypatch):
    await log.enqueue(greet, "Ann")
    assert "<title>Needs you" in (await desk().get("/")).text
    for call in ((ship, "A", "502"), (pay_out, "DE1", 5), (fulfil, "A"), (fulfil, "B")):
        run = await settled(log, *call)
    await (await log.get_run(run.id)).cancel()  # Its doubt stays.
    for path in ("/", "/workers", f"/runs/{run.id}"):
        assert "<title>(4) " in (await desk().get(path)).text
    monkeypatch.setattr("effectlog.ui.render._MOST_NEEDY", 2)
    assert "<title>(2+) " in (await desk().get("/")).text


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("sqlite:////srv/a@b/<shop>.db", "sqlite:////srv/a@b/<shop>.db"),
        ("own://ann:hun@t/er2@db:1/shop", "own://db:1/shop"),
        ("own://ann:hun?ter2@db/shop", "own://db/shop"),
        ("own://db:1/shop?password=hun@ter2", "own://db:1/shop?password=…"),
        ("Server=db;PWD=hun ter2", "Server=db;PWD=…"),
    ],
)
async def test_the_store_is_named_without_a_password(log, desk, monkeypatch, name, shown):
    monkeypatch.setattr(type(log.run_service.engine.store), "name", name)
    assert f"Store: {shown}\n" in text_of((await desk().get("/runs")).text)


async def test_a_visitor_of_one_task_sees_neither_store_nor_count(log, desk):
    def raises(_request, _action, name):
        if not name:
            raise HTTPException(401)
        return "ann"

    run = await settled(log, fulfil, "A")
    owners = {run.task: "ann", run.effects[0].name: "ann"}
    for who, status in (
        (raises, 200),
        (lambda _, __, name: owners[name], 200),
        (lambda _, __, name: name, 200),
        (lambda *_: None, 403),
    ):
        page = await desk(who).get(f"/runs/{run.id}")
        assert (page.status_code, re.findall(r"Store:|<title>\(", page.text)) == (status, [])


async def test_no_inner_word_shows_and_an_applications_message_is_untouched(log, desk):
    held, dead = await settled(log, fulfil_many, 1), await settled(log, in_a_script)
    await settled(log, pay_out, "DE1", 5)
    assert (held.error.type, dead.error.type) == ("effectlog.EffectHeld", "__main__.CardDeclined")
    client = desk(lambda _, action, __: action != "values" and "ann", extra_actions=["erase"])
    paths, texts = ["/"], ""
    for path in paths:
        html = (await client.get(path)).text
        paths.extend({unescape(link) for link in re.findall(r'<a [^>]*href="(/[^"]*)', html)} - {*paths})
        texts += text_of(html)
    assert not re.findall(r"EffectHeld|__main__|no contract|policy is to|taken over|dempotency", texts)
    assert "CardDeclined: it is a second effect" in texts


@pytest.mark.parametrize("asleep", [0.01, 3 * 86400])
async def test_short_attempts_stay_visible_beside_any_wait(log, asleep):
    run = await settled(log, fulfil, "A")
    start, parked, woken, end = (run.created_at + timedelta(0, s) for s in (0, 0.005, asleep, asleep + 0.01))
    first = replace(run.attempts[0], started_at=start, ended_at=parked, outcome="waited")
    second = replace(first, number=2, started_at=woken, ended_at=end, outcome="succeeded")
    decided_late = replace(run.effects[0], started_at=start, finished_at=woken)
    timer = MarkRecord(MarkKind.TIMER, "trial", woken, start, None, None)
    run = replace(run, attempts=(first, second), effects=(decided_late,), marks=(timer,), finished_at=end)
    timeline = Timeline(run, end + timedelta(9))
    assert [row.label for row in timeline.rows] == [
        "Attempt 1",
        "Request charge:A",
        "Wait for trial",
        "Attempt 2",
    ]
    bars = list(map(timeline.bar, timeline.rows))
    assert bars[0] == bars[1]
    assert min(width for _, width in bars) > 20
    assert (sum(bars[-1]), timeline.elapsed(100)) == pytest.approx((100, asleep + 0.01))
    assert len(timeline.shortened) == (asleep > 1)


async def test_a_long_timeline_counts_what_it_folds_and_keeps_a_doubt(log, desk):
    run = await settled(log, fulfil_many, 100)
    text = text_of((await desk().get(f"/runs/{run.id}")).text)
    folded = sum(map(int, re.findall(r"(\d+) more effects", text)))
    assert 100 - text.count("Request greet:") == folded > 80
    assert re.search(r"(?s)attempt request wait.*From \d.*Wait for a person so far", text)
    effects = [replace(effect, in_doubt=effect.key == "greet:50") for effect in run.effects]
    rows = Timeline(replace(run, effects=effects), run.attempts[-1].ended_at).rows
    assert "Request greet:50" in [row.label for row in rows]


@effect(key="send", name="guidance.send", in_doubt="resend")
async def send() -> None: ...


@durable_task(name="guidance.sends")
async def sends() -> None:
    await send()


async def test_a_lost_worker_is_named_and_a_resend_stands_under_its_own_attempt(log, desk):
    run = await log.enqueue(sends)
    await paused(log, run, task="guidance.sends", effect="guidance.send")
    assert "lost its owner" in (await desk().get(f"/runs/{run.id}")).text
    async with log.worker():
        await run.result(30)
    text = text_of((await desk().get(f"/runs/{run.id}")).text)
    assert re.search(r"(?s)Attempt 1.*Request send no result.*Attempt 2.*Request 2 of send completed", text)


@durable_task
async def asks_through_a_child() -> None:
    await pay_out.once("payout", "DE1", 5)


async def test_a_childs_question_is_not_called_a_doubt(log, desk):
    with pytest.raises(RunHeld):
        await log.run(asks_through_a_child)
    (parent,) = await log.list_runs(task=asks_through_a_child)
    text = (await desk().get(f"/runs/{parent.id}")).text
    assert ("waits for a person" in text, "in doubt" in text) == (True, False)


async def test_a_long_key_keeps_its_ends_and_an_undo_is_named_as_one(log, desk):
    run = await settled(log, ship, "A", "502", key=f"order:{'x' * 500}:7")
    await (await log.get_run(run.id)).undo(by="ann")
    text = text_of((await desk().get("/runs")).text)
    assert re.search(rf"(?s)undo of run {run.id[-8:]}.*order:x{{44}}…x{{28}}:7", text)
