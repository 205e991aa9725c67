"""Danger: a form that is damaged, or changed by the browser, does something else than its page has said."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from html import unescape
from typing import TYPE_CHECKING, Any

import pytest
import shop_app
from support.page_shop import GatewayError, finish, first_id, fulfil, greet

from effectlog import EffectLog, Retry, durable_task

if TYPE_CHECKING:
    import httpx

    Desk = Callable[..., httpx.AsyncClient]

pytestmark = pytest.mark.asyncio(loop_scope="session")


class GatewayTimeout:
    """A namespace: its error has the bare name of another one."""

    class GatewayError(Exception):
        pass


LINES = "the gateway said:\n" + "\n".join(f"line {'abc' * 10}" for _ in range(80))
ERRORS = {
    "silent": GatewayError(),
    "in lines": GatewayError(LINES),
    "refused": GatewayError("refused"),
    "another's": GatewayTimeout.GatewayError("refused"),
}


@durable_task(name="page.break", retry=Retry(max_attempts=1))
async def break_down(why: str) -> None:
    raise ERRORS[why]


def as_sent(page: httpx.Response, **typed: str) -> dict[str, str]:
    """What a browser sends of the page's form: the line ends of every field are CR LF."""
    found = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page.text)
    fields = {name: unescape(value) for name, value in found} | typed
    return {name: re.sub("\r?\n", "\r\n", value) for name, value in fields.items()}


async def states(runs: dict[str, Any]) -> dict[str, str]:
    return {why: str((await run.record()).state) for why, run in runs.items()}


def links(page: httpx.Response, path: str) -> list[str]:
    return [unescape(link) for link in re.findall(rf'href="([^"]*{path}[^"]*)"', page.text)]


@pytest.mark.parametrize("retried", ERRORS)
async def test_a_retry_of_one_cause_leaves_the_runs_of_other_causes_failed(
    log: EffectLog, desk: Desk, retried: str
) -> None:
    runs = {why: await log.enqueue(break_down, why) for why in ERRORS}
    await finish(log, *runs.values())
    client = desk()
    asked = [await client.get(link) for link in links(await client.get("/"), "/retry")]
    assert len(asked) == len(ERRORS)
    for page in asked:
        assert "Retry 1 run?" in page.text
        assert "\n" not in str(page.url.params)
    kind, says = type(ERRORS[retried]), str(ERRORS[retried])[:10] or "</bdi>"
    quoted = f"{kind.__module__}.{kind.__qualname__}</bdi></dd>\n<dt>Example message</dt><dd><bdi>{says}"
    (page,) = [page for page in asked if quoted in page.text]
    done = await client.post(page.url, data=as_sent(page), follow_redirects=True)
    assert "1 run done" in done.text
    assert await states(runs) == {why: "pending" if why == retried else "failed" for why in ERRORS}
    assert "No runs match" in (await client.get(page.url)).text


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
async def test_dead_letters_under_an_errors_old_and_new_name_are_retried_together(
    log: EffectLog, desk: Desk, store: str
) -> None:
    runs = [await log.enqueue(break_down, "refused") for _ in range(2)]
    await finish(log, *runs)
    with closing(sqlite3.connect(store)) as rows, rows:
        for path, run in zip(
            ("effectlog.errors.EffectConflict", "effectlog.EffectConflict"), runs, strict=True
        ):
            rows.execute("UPDATE effectlog_runs SET error_type = ? WHERE id = ?", (path, run.id))
    client = desk()
    (link,) = links(await client.get("/"), "/retry")
    page = await client.get(link)
    assert "2 runs done" in (await client.post(link, data=as_sent(page), follow_redirects=True)).text


async def test_a_doubt_whose_key_has_a_line_break_can_be_resolved(log: EffectLog, desk: Desk) -> None:
    run = await log.enqueue(fulfil, "A-1\nto the back door")
    await finish(log, run)
    client = desk()
    (link,) = links(await client.get("/doubts"), "/resolve")
    page = await client.get(link)
    typed = {"choice": "applied", "value": '"ch_1"', "evidence": "seen"}
    assert (await client.post(page.url, data=as_sent(page, **typed))).status_code == 303
    assert (await run.record()).effects[0].resolved_by == "ann"
    assert "decided by <bdi>ann</bdi>" in (await client.get(link)).text


DAMAGED: dict[str, dict[str, str]] = {
    "nothing": {},
    "no number": {"requests": "one", "runs": "soon", "seen": "x"},
    "an endless number": {"requests": "inf", "runs": "nan"},
    "a long number": {"requests": "9" * 5000, "runs": "0" * 8 + "-0000" * 4 + "0" * 8 + "." + "9" * 5000},
    "a deep value": {"requests": "1", "choice": "applied", "value": "[" * 50_000, "runs": "x"},
    "a value too deep to store": {"requests": "1", "choice": "applied", "value": "[" * 500 + "]" * 500},
    "a run that is none": {"requests": "x", "runs": "'; --"},
    "a character that none is": {"requests": "1", "choice": "not_applied", "evidence": "\0", "before": "\0"},
    "many fields": {str(number): "" for number in range(30)},
}


async def test_a_damaged_form_is_refused_and_changes_no_run(log: EffectLog, desk: Desk) -> None:
    held = await log.enqueue(fulfil, "A-1")
    await finish(log, held)
    pending = await log.enqueue(greet, "Ann")
    client = desk()
    (doubt,) = links(await client.get("/doubts"), "/resolve")
    for path in (doubt, f"/runs/{pending.id}/cancel", "/cancel?task=page.greet", "/retry?state=failed"):
        for name, sent in DAMAGED.items():
            answer = await client.post(path, data=sent)
            assert answer.status_code in (409, 413, 422), (path, name)
    assert (await held.record()).effects[0].in_doubt
    assert (await pending.record()).state == "pending"


@pytest.mark.gate_runs("postgres")
@pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)
async def test_a_malformed_link_causes_no_server_error(log: EffectLog, desk: Desk) -> None:
    run = await log.enqueue(greet, "Ann")
    client = desk(extra_actions=["erase"])
    lists = [f"/runs?{name}=" for name in ("find", "task", "state", "error", "cause", "parent_id", "before")]
    lists += ["/runs?cause=", "/runs?since=", "/doubts?destination=", "/doubts?after=", "/doubts?effect="]
    lists += ["/retry?cause=", "/cancel?task=", f"/runs/{run.id}/resolve?effect=", f"/runs/{run.id}?all="]
    lists += ["/retry?state=failed&at=", "/cancel?task=x&at=1&one=", f"/runs/{run.id}/erase?done=1&kept="]
    parts = ["/runs/", f"/runs/{run.id}/questions/", "/schedules/pause/"]
    for path in lists + parts:
        for odd in ("%00", "%ED%A0%80", "x" * 3000, "'%22%3C", "%E2%80%AE", "%25", "%0D%0A"):
            answer = await client.get(path + odd)
            assert answer.status_code in (200, 303, 404, 409, 422), path + odd


async def test_the_page_reads_json_as_commands_do(log: EffectLog, desk: Desk) -> None:
    run = await log.enqueue(shop_app.sell, "A-1")
    await finish(log, run)
    client = desk()
    page = await client.get(f"/runs/{run.id}/resolve", params={"effect": await first_id(run)})
    for typed, cause in (('{"a": 1, "a": 2}', "twice"), ("NaN", "not a finite number")):
        done = await client.post(page.url, data=as_sent(page, choice="applied", value=typed))
        assert (done.status_code, cause in done.text) == (422, True)
    await client.post(page.url, data=as_sent(page, choice="applied", value="19.90"))
    async with log.worker():
        assert await run.result(20) == "Decimal('19.90')"


async def test_the_page_reads_ids_and_keys_as_commands_do(log: EffectLog, desk: Desk) -> None:
    run = await log.enqueue(break_down.with_options(idempotency_key="R-1\r"), "silent")
    client = desk()
    for typed in (f"…{run.id[-6:].upper()} ", "R-1"):
        assert (await client.get("/runs", params={"find": typed})).headers["location"].endswith(run.id)
    assert (await client.get("/runs", params={"find": run.id[-1]})).status_code == 200
    keyed = await log.enqueue(break_down.with_options(idempotency_key=run.id[-6:]), "silent")
    both = await client.get("/runs", params={"find": run.id[-6:]})
    assert (run.id in both.text, keyed.id in both.text) == (True, True)
