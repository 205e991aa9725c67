"""A result can't be stored: the run goes on, and a replay must send nothing that depends on its value."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import dataclasses
import io
import json
import logging
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support.platforms import QUOTE
from support.polling import eventually

from effectlog import (
    Applied,
    DecodingError,
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    current_attempt,
    current_transaction,
    durable_task,
    effect,
    fact,
    signal,
)
from effectlog._core.attempt.stop import TimedOut
from effectlog._core.context import attempt_or_none
from effectlog.cli.main import command_line
from effectlog.codec import JsonCodec, convert, register

pytestmark = pytest.mark.filterwarnings("ignore:.*its result could not be stored:effectlog.EffectLogWarning")
AGAIN = Retry(delay=0.0)
sent: list[Any] = []
given: dict[str, Any] = {}


class Receipt:
    id = "re_1"


@dataclasses.dataclass(slots=True)
class Box:
    held: Any


@pytest.fixture(autouse=True)
def _fresh() -> None:
    sent.clear()
    given.clear()


@effect(key="odd one")
def odd() -> Any:
    sent.append("odd")
    return given.get("result", Receipt())


@effect(key="odd async")
async def odd_async() -> Any:
    return Receipt()


@effect(key="mail", ignore="unseen")
def mail(text: Any = "", unseen: Any = None) -> None:
    sent.append("mail")


@durable_task
def child(value: Any) -> None:
    sent.append("child")


def first_attempt_fails() -> None:
    if current_attempt().number == 1:
        raise RuntimeError("once more")


@durable_task(retry=AGAIN)
def replays() -> Any:
    result = odd()
    first_attempt_fails()
    with contextlib.suppress(BaseException):
        given["use"](result)
    with contextlib.suppress(BaseException):
        mail()
    return [Box(result)] if given.get("returns") else "done"


@durable_task(retry=AGAIN)
def looks() -> str:
    result = odd()
    first_attempt_fails()
    return str(result)


@durable_task(retry=AGAIN)
def returns_a_file() -> Any:
    return io.BytesIO()


@pytest.mark.parametrize("result", [Receipt(), "x" * 3000], ids=["class", "size"])
async def test_the_first_attempt_gets_the_real_value(tmp_path: Path, result: Any) -> None:
    @durable_task
    def order() -> bool:
        return odd() is result

    given["result"] = result
    async with EffectLog(tmp_path / "runs.db", max_value_bytes=2000) as log:
        with pytest.warns(
            EffectLogWarning, match=r"codec\.register.*stand-in: any use of that fails the run"
        ):
            assert await log.run(order)


@pytest.mark.filterwarnings("ignore:.*was used again:effectlog.EffectLogWarning")
async def test_a_repeated_call_in_the_first_attempt_gets_the_real_value(log: EffectLog) -> None:
    @durable_task
    async def order() -> bool:
        one, other = await asyncio.gather(odd_async(), odd_async())
        return one is other and one.id == "re_1"

    assert await log.run(order)


def matches_a_dict(result: Any) -> None:
    match result:
        case {"paid": True}:
            pass


def matches_a_pair(result: Any) -> None:
    match result:
        case (True, _):
            pass


def in_a_pool(result: Any) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(bool, result)


USES: dict[str, Any] = {
    "mapping pattern": matches_a_dict,
    "sequence pattern": matches_a_pair,
    "builtin in a pool": in_a_pool,
    "repr": repr,
    "attribute": lambda x: x.id,
    "hasattr": lambda x: hasattr(x, "id"),
    "truth": bool,
    "iteration": list,
    "item": lambda x: x["id"],
    "str": str,
    "format": lambda x: f"{x}",
    "percent": lambda x: "%s" % x,  # noqa: UP031
    "equal": lambda x: x == "re_1",
    "unequal": lambda x: "re_1" != x,  # noqa: SIM300
    "sum": lambda x: 1 + x,
    "hash": lambda x: {x},
    "isinstance": lambda x: isinstance(x, Receipt),
    "copy": copy.deepcopy,
    "json": json.dumps,
    "argument": mail,
    "ignored": lambda x: mail(unseen=x),
    "nested": lambda x: mail(unseen={"a": [Box(x)]}),
    "repr in a mail": lambda x: mail(f"Your receipts: {[x]}"),
    "fact": lambda x: fact("f", lambda: [x]),
    "once": lambda x: child.once("k", Box(x)),
    "enqueue": lambda x: given["log"].sync.enqueue(child.with_options(idempotency_key="k"), Box(x)),
}


@pytest.mark.parametrize("use", USES)
async def test_any_use_in_a_replay_fails_the_run_whatever_is_caught(log: EffectLog, use: str) -> None:
    given.update(use=USES[use], log=log)
    with pytest.raises(RunFailed, match="the task uses its result, which could not be stored") as failed:
        await log.run(replays)
    assert sent == ["odd"]
    assert len((await log.run_service.stored(failed.value.run_id)).attempts) == 2


@pytest.mark.parametrize("bare", [False, True])
async def test_returning_a_replayed_unstorable_result_fails_the_run(log: EffectLog, bare: bool) -> None:
    @durable_task(retry=AGAIN)
    def returns() -> Any:
        result = odd()
        first_attempt_fails()
        return result

    given.update(use=id, returns=True)
    with pytest.raises(RunFailed, match="the task uses its result"):
        await log.run(returns if bare else replays)


@pytest.mark.parametrize(
    "use", [id, lambda x: x is None, lambda x: logging.getLogger("shop").warning("got %s", x)]
)
async def test_ignoring_or_logging_a_replayed_unstorable_result_is_allowed(log: EffectLog, use: Any) -> None:
    given["use"] = use
    assert await log.run(replays) == "done"
    assert sent == ["odd", "mail"]


async def test_raising_an_error_with_a_replayed_unstorable_result_fails_the_run(log: EffectLog) -> None:
    @durable_task(retry=AGAIN)
    def order() -> None:
        result = odd()
        first_attempt_fails()
        raise ValueError(result)

    with pytest.raises(RunFailed, match="the task uses its result"):
        await log.run(order)


async def test_asyncio_can_pass_on_a_replayed_unstorable_result(log: EffectLog) -> None:
    @durable_task(retry=AGAIN)
    async def order() -> None:
        await asyncio.gather(asyncio.wait_for(odd_async(), 10), asyncio.to_thread(odd))
        first_attempt_fails()
        await asyncio.to_thread(mail)

    await log.run(order)
    assert sent == ["odd", "mail"]


async def test_a_transactional_effect_is_committed_once(log: EffectLog) -> None:
    @effect(key="write", transactional=True)
    def write() -> Any:
        return current_transaction().execute("CREATE TABLE only_once (n INTEGER)")

    @effect(key="read", transactional=True)
    def read() -> int:
        return int(current_transaction().execute("SELECT count(*) FROM only_once").fetchone()[0])

    @durable_task(retry=AGAIN)
    def order() -> int:
        write()
        first_attempt_fails()
        return read()

    assert await log.run(order) == 0


async def test_a_look_up_may_return_an_unstorable_result(log: EffectLog) -> None:
    @effect(key="lost", in_doubt=lambda: Applied(Receipt()), retry=AGAIN)
    def lost() -> Receipt:
        raise TimeoutError

    @durable_task(retry=AGAIN)
    def order() -> None:
        result = lost()
        if current_attempt().number == 1:
            sent.append(result.id)
        first_attempt_fails()

    await log.run(order)
    assert sent == ["re_1"]


async def test_the_error_suggests_resolve_then_retry_and_that_fixes_the_run(log: EffectLog) -> None:
    run = await log.enqueue(looks)
    async with log.worker():
        for _ in range(2):
            with pytest.raises(RunFailed) as failed:
                await run.result(10)
            text = str(failed.value)
            remedy = f"'effectlog resolve {run.id} {QUOTE}odd one{QUOTE} --applied JSON --by YOU --store "
            assert text.count(remedy) == 1
            assert "Receipt can't be stored" in text
            assert "return str(result)" in failed.value.traceback
            assert text.index(remedy) < text.index(f"'effectlog retry {run.id} --store ")
            command = ["show", run.id, "--store", log.run_service.engine.store.name]
            shown = await asyncio.to_thread(CliRunner().invoke, command_line, command)
            assert re.search(
                rf"could not be stored:\n +effectlog resolve {run.id} .odd one. --applied JSON .*\n"
                rf"(.*\n)*.* effectlog retry {run.id}",
                shown.output,
            ), shown.output
            await run.retry()
        with pytest.raises(RunFailed):
            await run.result(10)
        await log.resolve(run.id, "odd one", Applied("by hand"), by="ann")
        await run.retry()
        assert await run.result(10) == "by hand"
    assert sent == ["odd"]


async def test_a_declared_class_is_registered_before_its_value_is_supplied(log: EffectLog) -> None:
    class Ticket:
        def __init__(self, number: int) -> None:
            self.number = number

    def book() -> Any:
        return Ticket(7)

    book.__annotations__["return"] = Ticket
    booking = effect(key="book")(book)

    @durable_task(retry=AGAIN)
    def order() -> Any:
        ticket = booking()
        first_attempt_fails()
        return ticket.number

    run = await log.enqueue(order)
    async with log.worker():
        with pytest.raises(RunFailed, match="register that first; then supply the value"):
            await run.result(10)
        with pytest.raises(DecodingError, match=r"to build it from JSON, call effectlog\.codec\.register"):
            convert(7, Ticket)
        register(Ticket, encode=lambda ticket: ticket.number, decode=Ticket)
        await log.resolve(run.id, "book", Applied(7), by="ann")
        await run.retry()
        assert await run.result(10) == 7


async def test_an_argument_without_a_fingerprint_fails_the_run_at_once(log: EffectLog) -> None:
    @durable_task(retry=AGAIN)
    def order() -> None:
        sent.append("attempt")
        mail(Receipt())

    with pytest.raises(RunFailed, match="can't be fingerprinted"):
        await log.run(order)
    assert sent == ["attempt"]


class Newer(JsonCodec):
    """Writes one value as a later release might."""

    def encode(self, value: object) -> bytes:
        return b'{"!":"later"}' if value == "new" else super().encode(value)


@signal(key="news")
def news() -> str: ...


@durable_task
def makes() -> str:
    return "new"


@durable_task(retry=AGAIN)
def reads(where: str) -> object:
    return {"fact": lambda: fact("f", lambda: "new"), "signal": news, "result": lambda: makes.once("k")}[
        where
    ]()


@pytest.mark.parametrize("where", ["fact", "signal", "result"])
async def test_an_unknown_tag_releases_the_run(tmp_path: Path, where: str) -> None:
    async with EffectLog(tmp_path / "runs.db", codec=Newer()) as log:
        run = await log.enqueue(reads, where)
        if where == "signal":
            await run.send("news", "new", by="ann")
        async with log.worker():
            await eventually(
                run.record,
                lambda record: any(one.outcome == "released" for one in record.attempts),
                timeout=10,
            )
        record = await run.record()
    assert record.state == "pending"
    assert "only a process that knows it can resume" in record.attempts[-1].error.message


async def test_an_unstorable_task_result_fails_with_advice_to_fix_it_and_retry(log: EffectLog) -> None:
    run = await log.enqueue(returns_a_file)
    async with log.worker():
        with pytest.raises(RunFailed, match=r"use its content or its path\. Once the cause is gone, retry"):
            await run.result(10)


@pytest.mark.filterwarnings("ignore:.*can't be interrupted:effectlog.EffectLogWarning")
@pytest.mark.parametrize("leaves_by", ["return", "raise"])
@pytest.mark.parametrize("stop", ["cancelled", "timed_out", "released"])
async def test_a_stopped_sync_body_that_ends_with_a_stand_in_records_its_end(
    tmp_path: Path, stop: str, leaves_by: str
) -> None:
    replaying = threading.Event()

    @durable_task(name=f"{stop} {leaves_by}", retry=AGAIN, timeout=60)
    def stopped() -> Any:
        result = odd()
        first_attempt_fails()
        given["attempt"] = attempt = attempt_or_none()
        replaying.set()
        attempt.wait_for_stop(30)
        if leaves_by == "raise":
            raise ValueError(result)
        return result

    async with EffectLog(tmp_path / "runs.db", heartbeat=0.05) as log, log.worker(tasks=[stopped]) as worker:
        run = await log.enqueue(stopped)
        assert await asyncio.to_thread(replaying.wait, 30)
        if stop == "cancelled":
            await run.cancel()
        elif stop == "timed_out":
            given["attempt"].end(TimedOut())
        await worker.drain(0 if stop == "released" else None)
        assert (await run.record()).attempts[1].outcome == stop
