"""Danger: an outage spoils a key for ever, or a repeat restarts a run that has had consequences."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated, Any

import httpx
import pytest
from fastapi import FastAPI, Request, Response
from support.allowed_warnings import allows
from support.on_each_store import store

from effectlog import EffectLog, EncodingError, NotApplied, Retry, durable_task, effect
from effectlog._core.runs import request_deadline
from effectlog.web import IdempotencyKey, answer_errors
from effectlog.web.failed_runs import RequestRuns

pytestmark = allows("no-key")

__all__ = ["store"]
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)
bank: Counter[str] = Counter()
TWICE = Retry(max_attempts=2, delay=0, give_up_on=(PermissionError,))
ERRORS = {"lost": TimeoutError, "mapped": BrokenPipeError, "given up": PermissionError}


@effect(key="charge", not_applied=(ConnectionError, PermissionError))
async def charge(how: str) -> str:
    if not bank["up"]:
        raise ERRORS.get(how, ConnectionAbortedError if how == "handled" else ConnectionRefusedError)("no")
    bank["charges"] += 1
    return "paid"


@effect(key="reserve")
async def reserve() -> None:
    pass


@durable_task
async def other(run_id: str, error: str) -> None:
    pass


async def body(key: str, how: Any) -> str:
    match how:
        case "applied":
            await reserve()
        case "child":
            await app.state.log.enqueue(other.with_options(idempotency_key=key), "", "")
        case "joined":
            await other.once("shared", "", "")
        case "group":
            async with asyncio.TaskGroup() as group:
                return await group.create_task(charge(how))
    try:
        return await charge(how)
    except ConnectionError as error:
        if how == "wrapped":
            raise RuntimeError("no payment") from error
        if how == "bug":
            return {}["fallback"]
        raise


OPTIONS = {
    "usual": {},
    "on_dead": {"on_dead": other},
    "undo": {"on_failure": "undo"},
    "plain": {"key": "{key}"},
    "limited": {"concurrency_key": "{how}"},
}
TASKS = {name: durable_task(name=f"web.{name}", retry=TWICE, **more)(body) for name, more in OPTIONS.items()}
TASKS["caller"] = durable_task(name="web.caller", retry="caller")(body)
Key = Annotated[str, IdempotencyKey(scope=None)]
app = FastAPI(exception_handlers={ConnectionAbortedError: lambda *_: Response(status_code=418)})
answer_errors(app, final={BrokenPipeError: 402})


@app.post("/def")
def pay_in_thread(key: Key) -> str:
    return app.state.log.sync.run(TASKS["usual"].with_options(idempotency_key=key), key, "")


@durable_task(key="{key}", retry="caller", ignore="card")
@effect(key="charge", not_applied=ConnectionRefusedError, final=BrokenPipeError)
async def charge_card(key: str, card: str) -> None:
    if card != "good":
        raise BrokenPipeError if card == "expired" else ConnectionRefusedError


@app.post("/card")
async def pay_by_card(key: Key, card: str) -> None:
    await charge_card(key, card)


@app.post("/{task}")
async def pay(task: str, key: Key, request: Request, second: bool = False, prefix: str = "") -> str:
    how = await request.json()
    if second:
        await other.once(key, "", "")
    if task == "plain":
        return await TASKS[task](key, how)
    return await TASKS[task].once(prefix + key, key, request if how == "unstorable" else how)


@pytest.fixture
async def log(store: str, monkeypatch) -> AsyncIterator[EffectLog]:
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 3600)
    bank.clear()
    async with EffectLog(store) as app.state.log:
        yield app.state.log
        await asyncio.to_thread(app.state.log.sync.close)
    del app.state.log


async def post(task: str = "usual", how: Any = "plain") -> httpx.Response:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        return await client.post(task, json=how, headers={"Idempotency-Key": repr(how)[:20]})


async def test_repeats_after_an_outage_pay_once(log: EffectLog) -> None:
    for case in [("usual",), ("def",), ("plain",), ("usual", "wrapped"), ("usual", "group")]:
        bank.clear()
        for _ in range(2):
            answer = await post(*case)
            assert (answer.status_code, answer.headers.get("Retry-After")) == (503, "5"), case
        for statuses in ({409, 503}, {409, 200}):
            answers = await asyncio.gather(*(post(*case) for _ in range(4)))
            assert {one.status_code for one in answers} <= statuses
            bank["up"] = 1
        assert ((await post(*case)).json(), bank["charges"]) == ("paid", 1)


@pytest.mark.parametrize(("how", "status"), [("plain", 503), ("applied", 500), ("mapped", 402)])
async def test_a_repeat_restarts_any_failure_that_is_left_to_the_caller(
    log: EffectLog, how: str, status: int
) -> None:
    assert [(await post("caller", how)).status_code for _ in range(2)] == [status] * 2
    bank["up"] = 1
    assert [(await post("caller", how)).json() for _ in range(2)] == ["paid"] * 2
    assert (bank["charges"], [len(run.attempts) for run in await log.list_runs()]) == (1, [3])


@on_sqlite
async def test_a_failure_with_consequences_stays_and_says_what_is_true(log: EffectLog) -> None:
    await other.once("shared", "", "")
    cases = {("usual", how): (500, "in part") for how in ("applied", "child", "joined", "lost", "bug")} | {
        ("on_dead", "a"): (500, "before any"),
        ("on_dead", "child"): (500, "in part"),
        ("on_dead?second=1", "b"): (500, "in part"),
        ("undo", "a"): (500, "before any"),
        ("usual", "given up"): (500, "before any"),
        ("usual", "mapped"): (402, "no"),
        ("plain", "handled"): (418, ""),
    }
    for _ in range(2):
        for case, (status, words) in cases.items():
            answer = await post(*case)
            assert (answer.status_code, words in answer.text) == (status, True), case
        for doubt in await log.list_doubts():
            await log.resolve(doubt.run_id, "charge", NotApplied(), by="ann")
        bank["up"] = 1
    assert not bank["charges"]


@pytest.mark.parametrize("meanwhile", ["undo", "cancel", "doubt"])
async def test_a_repeat_restarts_only_the_failure_that_it_has_read(log, monkeypatch, meanwhile: str) -> None:
    await post()
    read = RequestRuns.failure

    async def overtaken(runs, service, run, task):
        monkeypatch.setattr(RequestRuns, "failure", read)
        failed = await read(runs, service, run, task)
        if meanwhile == "doubt":
            monkeypatch.setitem(ERRORS, "plain", TimeoutError)
            await post()
        elif meanwhile == "cancel":
            await run.retry()
            await run.cancel()
        else:
            await run.undo(by="ann")
        bank["up"] = 1
        return failed

    monkeypatch.setattr(RequestRuns, "failure", overtaken)
    assert ((await post()).status_code, bank["charges"]) == (410 if meanwhile == "cancel" else 500, 0)


@on_sqlite
async def test_a_request_does_not_wait_for_a_run_that_a_repeat_has_restarted(log, monkeypatch) -> None:
    read = RequestRuns.failure

    async def overtaken(runs, service, run, task):
        await run.retry()
        return await read(runs, service, run, task)

    monkeypatch.setattr(RequestRuns, "failure", overtaken)
    assert (await post()).status_code == 409


@on_sqlite
async def test_arguments_past_a_limit_are_the_clients_fault_and_others_are_not(log: EffectLog) -> None:
    deep: Any = []
    for _ in range(300):
        deep = [deep]
    for task, how, status in [
        ("usual", "x" * 2**20, 413),
        ("plain", "x" * 2**20, 413),
        ("usual", deep, 422),
        ("limited", "x" * 600, 422),
        ("limited", "a\0", 422),
        ("limited", "", 422),
        (f"usual?prefix={'x' * 600}", "a", 422),
    ]:
        answer = await post(task, how)
        assert (answer.status_code, answer.json()["status"]) == (status, status)
    assert not await log.list_runs()
    for case in [("usual", "unstorable"), ("usual?second=1", deep)]:
        with pytest.raises(EncodingError):
            await post(*case)


async def test_a_repeat_does_not_create_a_purged_child_again(log: EffectLog) -> None:
    await post(how="child")
    (child,) = await log.list_runs(state="pending")
    await (await log.get_run(child.id)).cancel()
    await log.purge(0, "cancelled")
    bank["up"] = 1
    answer = await post(how="child")
    assert (answer.status_code, "in part" in answer.text, await log.purge(0)) == (500, True, 2)


@on_sqlite
async def test_each_card_under_one_key_gets_its_own_answer(log: EffectLog) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        answers = [
            await client.post("/card", params={"card": card}, headers={"Idempotency-Key": "k"})
            for card in ("expired", "expired", "down", "good")
        ]
    assert [one.status_code for one in answers] == [402, 402, 503, 200]
