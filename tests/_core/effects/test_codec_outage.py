"""A codec that raises CodecUnavailable costs no attempt, no request and no value."""

import asyncio
import os
import time
import traceback
from collections import Counter
from contextvars import ContextVar
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from msgspec.structs import replace
from support.ghost import Ghost
from support.on_each_store import reached, store
from support.own_tasks import own_schedules
from support.polling import eventually

from effectlog import (
    Applied,
    CodecUnavailable,
    EffectLog,
    JsonCodec,
    Retry,
    RunFailed,
    SignalConflict,
    carry,
    current_log,
    durable_task,
    effect,
    fact,
    signal,
)
from effectlog._core import carried
from effectlog._core.engine.codec_backoff import CodecBackoff
from effectlog._core.execution import outcome
from effectlog._core.worker import claim_loop
from effectlog.web import answer_errors

__all__ = ["own_schedules", "store"]
pytestmark = pytest.mark.usefixtures("own_schedules")
ONCE = Retry(max_attempts=1)


class Salted:
    """Like a cipher, it gives other bytes each time, and they are not text."""

    def __init__(self, is_down: Any = lambda _: False) -> None:
        self.is_down = is_down

    def encode(self, value: object) -> bytes:
        return b"\0" + os.urandom(7) + self._served(JsonCodec().encode(value))

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        return JsonCodec().decode(self._served(data[8:]), annotation)

    def _served(self, data: bytes) -> bytes:
        if self.is_down(data):
            raise CodecUnavailable("the vault is sealed")
        return data


class DeclinedError(Exception):
    def __init__(self) -> None:
        self.code = 51


@pytest.fixture
def due_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    release = outcome._without_codec
    monkeypatch.setattr(outcome, "_without_codec", lambda *args: replace(release(*args), delay=0.0))
    monkeypatch.setattr(CodecBackoff, "applies", lambda *_: False)


@pytest.mark.usefixtures("due_at_once")
async def test_a_codec_outage_at_any_call_site_costs_no_retry_request_or_value(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carried, "declared", {})
    carry(ContextVar("outage_tenant")).set("acme")
    sent, caught, places = Counter[str](), [], set()

    def is_new(data: bytes) -> bool:
        frames = [(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(None)]
        known = len(places)
        places.add((data[:6], *frames[:9]))
        return len(places) > known

    @effect(key="cancel")
    def cancel(result: str, what: str) -> None:
        sent[f"cancel {result} {what}"] += 1

    @effect(key="book", undo=cancel)
    def book(what: str) -> str:
        sent["book"] += 1
        return "b1"

    @effect(key="decline", final=DeclinedError)
    async def decline() -> None:
        sent["decline"] += 1
        raise DeclinedError

    async def find() -> Applied:
        return Applied("found")

    @effect(key="lose", in_doubt=find, retry=Retry(delay=0))
    async def lose() -> str:
        sent["lose"] += 1
        raise TimeoutError

    @effect(key="write", transactional=True)
    def write() -> str:
        return "written"

    @signal(key="go")
    async def go() -> str:
        raise NotImplementedError

    @durable_task(on_failure="undo", retry=ONCE)
    def trip() -> None:
        write()
        book("car")
        raise LookupError

    @durable_task(retry=ONCE)
    async def mourn(run_id: str, error: str) -> None: ...

    @durable_task(key="{key}", on_dead=mourn, retry=ONCE)
    async def fail(key: str) -> None:
        raise DeclinedError

    @durable_task(retry=ONCE)
    async def echo(text: str) -> str:
        return text

    @durable_task(retry=ONCE)
    async def everything(text: str) -> list[object]:
        found: list[object] = [text]
        try:
            found += fact("fact", lambda: "fact"), await go(), await lose(), await echo.once("o", "once")
            child = await current_log().enqueue(echo.with_options(idempotency_key="c"), "child")
            found.append(await child.result())
            for call in (decline, lambda: fail("f")):
                try:
                    await call()
                except DeclinedError as error:
                    found.append(error.code)
            try:
                await asyncio.to_thread(trip.once, "t")
            except RunFailed as error:
                found += error.type_name, error.undone
        except Exception as error:
            caught.append(repr(error))
        return found

    async with EffectLog(store, codec=Salted()) as log, EffectLog(store, codec=Salted(is_new)) as flaky:
        run = await log.enqueue(everything, "argument")
        await run.send("go", "signal", by="ann")
        async with flaky.worker():
            found = await run.result(60)
            (handler,) = await log.list_runs(task=mourn.spec.name)
            await (await log.get_run(handler.id)).result(60)
        runs = await log.list_runs()
    assert caught == []
    assert found == ["argument", "fact", "signal", "found", "once", "child", 51, 51, "LookupError", True]
    assert sent == {"book": 1, "decline": 1, "lose": 1, "cancel b1 car": 1}
    assert sum(one.outcome == "error" for run in runs for one in run.attempts) == 2  # ``fail`` and ``trip``.
    assert len(places) > 30


@pytest.mark.usefixtures("due_at_once")
async def test_a_timeout_while_a_result_waits_for_the_codec_starts_no_fallback() -> None:
    sent, limits, failures = [], [], []

    def is_down(data: bytes) -> bool:
        if data != b'"card"' or len(failures) == 3:
            return False
        if not failures:
            limits[0].reschedule(0)
        failures.append(data)
        return True

    @effect(key="pay:{how}")
    async def pay(how: str) -> str:
        sent.append(how)
        return how

    @durable_task(retry=ONCE)
    async def sell() -> str:
        try:
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                return await pay("card")
        except TimeoutError:
            return await pay("invoice")

    async with EffectLog(":memory:", codec=Salted(is_down)) as log:
        assert (await log.run(sell), sent) == ("card", ["card"])


@pytest.mark.paced
@pytest.mark.usefixtures("due_at_once")
async def test_a_result_that_the_codec_never_takes_is_not_requested_again() -> None:
    sent = []

    @effect(key="charge")
    def charge() -> str:
        sent.append(1)
        return "ch_1"

    @durable_task
    def buy() -> None:
        charge()

    async with EffectLog(":memory:", codec=Salted(lambda data: data == b'"ch_1"'), lease=1) as log:
        await log.run(buy)
        (run,) = await log.list_runs()
    assert sent == [1]
    assert "the codec was unavailable: the vault is sealed" in str(run.effects[0].evidence)


@pytest.mark.usefixtures("due_at_once")
async def test_a_takeover_without_the_codec_leaves_the_dead_letter_to_an_attempt() -> None:
    @effect(key="send", name="outage.send")
    async def send() -> None: ...

    @durable_task
    async def alarm(run_id: str, error: str) -> None: ...

    @durable_task(on_dead=alarm, retry=ONCE)
    async def crashes() -> None: ...

    codec = Salted(lambda data: b"run_id" in data)
    async with EffectLog(":memory:", codec=codec) as log:
        run = await log.enqueue(crashes)
        (await Ghost(log, run).begin(crashes.spec.name, "outage.send", "send")).lapse()
        async with log.worker(), asyncio.timeout(30):
            await eventually(run.record, lambda record: len(record.attempts) >= 3)
            codec.is_down = lambda _: False
            await reached(run, "failed")
        assert len(await log.list_runs(task=alarm.spec.name)) == 1


async def test_a_worker_with_a_codec_outage_briefly_stops_claiming_the_task(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @durable_task
    async def secret() -> None: ...

    @durable_task
    async def other() -> None: ...

    codec = Salted()
    async with EffectLog(":memory:", codec=codec) as log:
        run, began = await log.enqueue(secret), time.time()
        codec.is_down = lambda _: True
        async with log.worker(), asyncio.timeout(30):
            await eventually(run.record, lambda record: record.error is not None)
            due, (loop,) = log._runtime.without_codec[secret.spec.name].last_due, log._engine.workers
            assert (await run.record()).due_at.timestamp() >= began + 1
            claims = []
            for after in (0.5, 1.5, 5.5):
                with monkeypatch.context() as patch:
                    patch.setattr(claim_loop, "time", type("Clock", (), {"time": lambda at=due + after: at}))
                    claims.append(loop._next_claim({one.spec.name: one.spec for one in (secret, other)}))
    assert [len(claim.tasks) for claim in claims] == [1, 2, 2]


def test_a_worker_without_the_key_postpones_a_backlog_slowly() -> None:
    backoff, delays = CodecBackoff(), []
    for now in (1000 + step / 1000 for step in range(10_000)):
        if not backoff.applies(now):
            delays.append(backoff.release(now, 1))
    assert 100 < len(delays) < 250
    assert 1 <= min(delays) < max(delays) <= 6
    assert not backoff.applies(1100)


async def test_signals_and_late_results_work_with_a_salted_binary_codec(store: str) -> None:
    @effect(key="count", in_doubt="hold")
    async def count() -> int:
        raise TimeoutError

    @durable_task(retry=Retry(delay=0))
    async def stocktake() -> int:
        return await count()

    async with EffectLog(store, codec=Salted()) as log, log.worker():
        run = await log.enqueue(stocktake)
        await reached(run, "held")
        assert [await run.send("go", {"n": 1}, by="ann") for _ in range(2)] == ["held", "held"]
        with pytest.raises(SignalConflict):
            await run.send("go", {"n": True}, by="ann")
        await log.resolve(run.id, "count", Applied(3), by="ann")
        assert await run.result(30) == 3
        for late in (4, 5):  # The second copies the first into the evidence.
            await Ghost(log, run).complete("count", late)
        assert str((await run.record()).effects[0].evidence).endswith("applied, with 5")


@pytest.mark.usefixtures("due_at_once")
async def test_the_result_of_an_erased_run_needs_the_codec_too() -> None:
    @durable_task
    def notify() -> None: ...

    @durable_task(retry=ONCE)
    def repeat() -> str:
        try:
            return repr(notify.once("n"))
        except Exception as error:
            return repr(error)

    codec, outages = Salted(), [True]
    async with EffectLog(":memory:", codec=codec) as log:
        await log.run(notify.with_options(idempotency_key="n"))
        await log.erase(run_ids=[run.id for run in await log.list_runs()])
        codec.is_down = lambda data: data == b"null" and outages and outages.pop()
        assert (await log.run(repeat), outages) == ("None", [])


@pytest.mark.usefixtures("due_at_once")
async def test_a_worker_without_any_codec_makes_no_dead_letter(store: str) -> None:
    @durable_task(retry=ONCE)
    async def welcome(name: str) -> str:
        return name

    async with EffectLog(store, codec=Salted()) as log, EffectLog(store) as plain:
        run = await log.enqueue(welcome, "Ada Lovelace")
        async with plain.worker(), asyncio.timeout(30):
            record = await eventually(run.record, lambda record: any(one.error for one in record.attempts))
            ended = [one for one in record.attempts if one.error]
        assert "--codec" in ended[0].error.message
        async with log.worker():
            assert await run.result(30) == "Ada Lovelace"


async def test_a_repeat_gets_503_instead_of_an_error_without_its_attributes() -> None:
    @durable_task(key="{order}", retry=ONCE)
    async def refuse(order: str) -> None:
        raise DeclinedError

    app, codec = FastAPI(), Salted()
    answer_errors(app)

    @app.post("/")
    async def pay() -> int | None:
        try:
            return await refuse("A-1")
        except DeclinedError as error:
            return error.code

    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")
    async with EffectLog(":memory:", codec=codec), client:
        assert (await client.post("/")).json() == 51
        codec.is_down = lambda data: data == b"51"
        response = await client.post("/")
    assert (response.status_code, response.headers["Retry-After"]) == (503, "5")
