"""What may be personal stays at home: effect keys on demand, baggage unless asked for.

And traces apart where wanted.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import pytest
from opentelemetry import baggage, context

from effectlog import (
    Applied,
    EffectLog,
    EffectLogError,
    Retry,
    RunFailed,
    RunHeld,
    durable_task,
    effect,
    fact,
    sleep,
    telemetry,
)
from effectlog._base import user_warnings

if TYPE_CHECKING:
    from support.telemetry_seen import Seen

here: dict[str, Any] = {}


@effect(key="mail:{address}", in_doubt=lambda address: Applied(address))  # noqa: PLW0108 - the value is the argument
def mail(address: str) -> str:
    if here.pop("breaks", False):
        raise TimeoutError("no answer")
    return address


@durable_task(name="private.mailing", retry=Retry(delay=0.01))
def mailing(address: str) -> None:
    mail(address)
    here["baggage"] = dict(baggage.get_all())


async def finished(log: EffectLog, address: str) -> None:
    async with log.worker():
        await asyncio.wait_for((await log.enqueue(mailing, address)).result(), 20)


async def test_effect_keys_stay_out_where_they_may_be_personal(store: str, seen: Seen) -> None:
    telemetry.configure(effect_keys=False, tracer_provider=seen.tracer_provider)
    here["breaks"] = True
    async with EffectLog(store) as log:
        await finished(log, "ann@example.org")

    assert len(seen.named("attempt private.mailing")) == 2
    told = [json.loads(span.to_json()) for span in seen.spans]
    assert "ann@example.org" not in json.dumps(told)
    request = seen.one(f"effect {__name__}.mail")
    assert (request.attributes or {})["effectlog.operation_id"]


async def test_effect_keys_stay_out_of_log_lines_as_well(
    store: str, seen: Seen, caplog: pytest.LogCaptureFixture
) -> None:
    """Whatever says them: a resend, a look-up that failed, an error's text, a field that a JSON log writes
    out."""

    @effect(key="mail:{address}", name="private.asked", in_doubt=broken_look_up, lookup_budget=0)
    def asked(address: str) -> None:
        del address
        raise TimeoutError("no answer")

    @effect(key="mail:{address}", name="private.other")
    def other(address: str) -> None:
        del address

    @durable_task(name="private.logging", retry=Retry(max_attempts=2, delay=0.01))
    def logging_task(address: str) -> None:
        with suppress(TimeoutError):
            asked(address)
        try:
            asked(address)
        finally:
            other(address)

    caplog.set_level("DEBUG", logger="effectlog")
    for shown in (True, False):
        caplog.clear()
        telemetry.configure(effect_keys=shown, tracer_provider=seen.tracer_provider)
        async with EffectLog(store) as log, log.worker():
            address = f"ann.{shown}@example.org"
            run = await log.enqueue(logging_task.with_options(idempotency_key=address), address)
            with pytest.raises((RunHeld, RunFailed)):
                await asyncio.wait_for(run.result(), 20)
        written = [{**vars(record), "text": caplog.handler.format(record)} for record in caplog.records]
        assert any("look-up" in str(line) for line in written)
        assert ("ann." in json.dumps(written, default=str)) is shown
        assert all("_effect_keys" not in line for line in written)


def broken_look_up(address: str) -> None:
    raise OSError("the destination is away")


async def test_baggage_is_carried_only_if_asked_for(store: str, seen: Seen) -> None:
    carried = []
    for wanted in (False, True):
        telemetry.configure(baggage=wanted, tracer_provider=seen.tracer_provider)
        token = context.attach(baggage.set_baggage("customer", "4711"))
        try:
            async with EffectLog(store) as log:
                await finished(log, "a")
        finally:
            context.detach(token)
        carried.append(here["baggage"])

    assert carried == [{}, {"customer": "4711"}]


@durable_task(key="outer")
async def calls_an_inner_task() -> None:
    context.attach(baggage.set_baggage("step", "inner"))
    await asyncio.to_thread(mailing.once, "inner", "a")


@pytest.mark.parametrize("stored", [False, True])
async def test_a_call_keeps_its_callers_context_and_stores_baggage_only_if_asked(
    store: str, seen: Seen, stored: bool
) -> None:
    @durable_task(key="one")
    async def task() -> None:
        here["context"] = dict(baggage.get_all()), context.get_value("own")

    telemetry.configure(baggage=stored, tracer_provider=seen.tracer_provider)
    token = context.attach(context.set_value("own", 1, baggage.set_baggage("customer", "4711")))
    try:
        async with EffectLog(store) as log:
            await task()
            (run,) = await log.list_runs()
            assert ("customer" in repr(await log.run_service.stored(run.id))) == stored
    finally:
        context.detach(token)
    assert here["context"] == ({"customer": "4711"}, 1)


@pytest.mark.parametrize("by_worker", [False, True])
async def test_an_inner_task_keeps_the_baggage_of_the_task_that_calls_it(
    store: str, seen: Seen, by_worker: bool
) -> None:
    async with EffectLog(store) as log:
        if by_worker:
            async with log.worker():
                await (await log.enqueue(calls_an_inner_task)).result(20)
        else:
            await calls_an_inner_task()
    assert here["baggage"] == {"step": "inner"}


async def test_each_attempt_can_have_a_trace_of_its_own(store: str, seen: Seen) -> None:
    telemetry.configure(own_traces=True, tracer_provider=seen.tracer_provider)
    async with EffectLog(store) as log:
        await finished(log, "a")

    made, attempt = seen.one("enqueue private.mailing"), seen.one("attempt private.mailing")
    assert attempt.parent is None
    assert attempt.context.trace_id != made.context.trace_id
    assert seen.links(attempt) == [("enqueue", "enqueue private.mailing")]
    assert seen.parent_of(seen.one(f"effect {__name__}.mail")) == "attempt private.mailing"


async def test_a_stored_trace_that_cannot_be_read_begins_a_new_one(store: str, seen: Seen) -> None:
    import sqlite3

    async with EffectLog(store) as log:
        runs = await log.enqueue_many(mailing, [("a",), ("b",), ("c",), ("d",)])
        with closing(sqlite3.connect(store)) as connection, connection:
            for run, text in zip(
                runs, ("{", '["x"]', '{"traceparent": "00-zz"}', '{"traceparent": 7}'), strict=True
            ):
                connection.execute("UPDATE effectlog_runs SET trace = ? WHERE id = ?", (text, run.id))
        async with log.worker():
            for run in runs:
                await asyncio.wait_for(run.result(), 20)

    attempts = seen.named("attempt private.mailing")
    assert len(attempts) == 4
    assert all(span.parent is None and not span.links for span in attempts)


@effect(key="{key}:back", final=(ValueError,))
async def take_back(key: str) -> None:
    raise ValueError("100% refused")


@effect(key="{key}", undo=take_back, in_doubt="hold")
async def give(key: str, how: str) -> str:
    if how == "held":
        raise TimeoutError
    return "x" * 2**20 if how == "large" else how


@durable_task(retry=Retry(max_attempts=2, delay=0), on_failure="undo")
async def goes_wrong(key: str, how: str) -> None:
    match how:
        case "once":
            for address in "ab":
                await asyncio.to_thread(mailing.once, f"{key}:inner", address)
        case "chain":
            await goes_wrong.once(f"{key}:inner", f"{key}:theirs", "conflict")
        case "long":
            await give(key * 99, how)
        case "wait":
            fact(key, int)
            await sleep(key, 1e12)
        case "undo" | "large":
            len(await give(key, how))
            raise LookupError
    await give(key, how)
    await give(key, "other arguments")


@pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
@pytest.mark.parametrize("key", ["ann@secret.org", '-o\'ann "secret" ' + "x" * 80, "ann\nsecret"])
async def test_keys_stay_out_of_the_texts_of_errors(store: str, seen: Seen, caplog, key: str) -> None:
    caplog.set_level("DEBUG", logger="effectlog")
    telemetry.configure(effect_keys=False, tracer_provider=seen.tracer_provider)
    async with EffectLog(store) as log:
        for how in ("conflict", "large", "once", "chain", "long", "wait", "held", "undo"):
            for arguments in ((key, how), (key, "another")):
                with pytest.raises(EffectLogError):
                    await goes_wrong.once(key + how, *arguments)
        assert "secret" in str([run.error for run in await log.list_runs()])
    raw = [logging.Formatter().formatException(one.exc_info) for one in caplog.records if one.exc_info]
    written = "\n".join([caplog.text, *raw, *(span.to_json() for span in seen.spans)])
    assert not [line for line in written.splitlines() if "secret" in line]
    for kept in ("is not undone", "100% refused", "supply the value", "IdempotencyConflict"):
        assert kept in caplog.text
    assert "%%" not in caplog.text


def test_hiding_keys_is_fast_on_any_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_warnings, "show_effect_keys", False)
    began = time.thread_time()
    for words in ("; effect ", "key has ", "effectlog send --"):
        user_warnings.without_keys(words * 10_000)
    assert time.thread_time() - began < 4  # Unbounded patterns need about 10 s each.
    assert "ann" not in user_warnings.without_keys(f"is held: effect {'ann, ' * 999} waits for an approval")
