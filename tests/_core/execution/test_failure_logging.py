"""Danger: a task fails in a worker, and no line of any log says so; or a line says what nobody may read."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows

from effectlog import (
    EffectFailed,
    EffectLog,
    JsonCodec,
    Retry,
    RunCancelled,
    RunFailed,
    RunHeld,
    durable_task,
    effect,
)
from effectlog._base.error_info import log_text
from effectlog.store import commands as c

pytestmark = allows("no-key")

SECRET = "4111-1111"


@durable_task(name="lines.fails", retry=Retry(max_attempts=2, delay=0.01))
async def fails(number: str) -> None:
    raise ValueError("declined")


@durable_task(name="lines.fails in a thread", retry=Retry(max_attempts=2, delay=0.01))
def fails_in_a_thread(number: str) -> None:
    raise ValueError("declined")


@effect(key="charge", in_doubt="hold")
async def charge(number: str) -> None:
    raise ConnectionError("no answer")


@durable_task(name="lines.holds", retry=Retry(max_attempts=1))
async def holds(number: str) -> None:
    await charge(number)


@durable_task(name="lines.swallows", retry=Retry(max_attempts=1))
async def swallows(number: str) -> None:
    with contextlib.suppress(ConnectionError):
        await charge(number)


@durable_task(name="lines.sleeps", retry=Retry(max_attempts=1), timeout=0.05)
async def sleeps(number: str) -> None:
    await asyncio.sleep(60)


@durable_task(name="lines.answers badly")
async def answers_badly(number: str) -> object:
    return object()


@durable_task(name="lines.works")
async def works(number: str) -> str:
    return number


async def lines(
    path: Path, caplog: pytest.LogCaptureFixture, task: Any, **options: Any
) -> list[logging.LogRecord]:
    async with EffectLog(path, **options) as log, log.worker():
        run = await log.enqueue(task, SECRET)
        with contextlib.suppress(RunFailed, RunHeld, RunCancelled):
            await run.result(timeout=20)
    assert SECRET not in caplog.text
    return [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_retry_is_a_warning_and_a_dead_letter_an_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for name, task in (("lines.fails", fails), ("lines.fails in a thread", fails_in_a_thread)):
        caplog.clear()
        retried, dead = await lines(tmp_path / f"{name}.db", caplog, task)
        assert (retried.levelno, dead.levelno) == (logging.WARNING, logging.ERROR)
        assert retried.getMessage().startswith("effectlog: ValueError: declined. Run ")
        assert retried.getMessage().endswith("is tried again in 0.0 s (try 2 of 2)")
        assert "has failed after 2 tries, and is a dead letter. " in dead.getMessage()
        assert "'effectlog retry " in dead.getMessage()
        for line, attempt in ((retried, 1), (dead, 2)):
            fields = vars(line)
            assert (fields["task"], fields["attempt"]) == (name, attempt)
            assert f"Run {fields['run_id']} of {name}" in line.getMessage()
            assert 'raise ValueError("declined")' in str(line.exc_text)


@effect(key="mail")
async def mail() -> None:
    raise ConnectionError("no answer")


@effect(key="note")
async def note() -> None: ...


@durable_task(name="lines.mails", retry=Retry(max_attempts=1))
async def mails(number: str) -> None:
    await note()
    await mail()


async def test_a_dead_letter_does_not_promise_that_a_doubt_is_not_sent_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (dead,) = await lines(tmp_path / "mails.db", caplog, mails)
    assert "Check at the destination whether it has applied effect 'mail'" in dead.getMessage()
    assert "retry" not in dead.getMessage()
    assert "effect 'mail' raised ConnectionError: no answer" in dead.getMessage()
    caplog.clear()
    *_, dead = await lines(tmp_path / "fails.db", caplog, fails)
    assert "doubt" not in dead.getMessage()


async def test_error_trackers_get_the_exception_itself(tmp_path: Path) -> None:
    class Tracker(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            assert record.exc_info is not None
            _, error, trace = record.exc_info
            assert trace is not None
            seen.append((type(error), trace.tb_frame.f_code.co_name))  # Theirs, not the worker's.

    seen: list[tuple[type, str]] = []
    logger, tracker = logging.getLogger("effectlog"), Tracker(logging.ERROR)
    logger.addHandler(tracker)
    try:
        async with EffectLog(tmp_path / "orders.db") as log, log.worker():
            with contextlib.suppress(RunFailed):
                await (await log.enqueue(fails, SECRET)).result(timeout=20)
    finally:
        logger.removeHandler(tracker)
    assert seen == [(ValueError, "fails")]


async def test_a_hold_is_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for number, task in enumerate((holds, swallows)):  # The store holds the second one's run by itself.
        caplog.clear()
        (held,) = await lines(tmp_path / f"{number}.db", caplog, task)
        assert held.levelno == logging.WARNING
        assert "effect 'charge' raised ConnectionError and is in doubt, so run " in held.getMessage()


@effect(key="payout", in_doubt="hold", approval="Pay out?")
async def pay_out() -> None: ...


@durable_task(name="lines.asks")
async def asks(number: str) -> None:
    await pay_out()


async def test_a_question_is_told_as_one_and_not_as_a_doubt(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (asked,) = await lines(tmp_path / "orders.db", caplog, asks)
    assert "effect 'payout' waits for an approval, so run " in asked.getMessage()
    assert "doubt" not in asked.getMessage()


async def test_an_answer_that_comes_while_a_run_is_being_held_is_no_failure(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    leaving, go_on = asyncio.Event(), asyncio.Event()

    @durable_task(name="lines.asks and tidies up")
    async def tidies_up() -> None:
        try:
            await pay_out()
        finally:
            leaving.set()
            await go_on.wait()

    caplog.set_level(logging.INFO, "effectlog")
    async with EffectLog(tmp_path / "orders.db") as log, log.worker():
        run = await log.enqueue(tidies_up)
        await asyncio.wait_for(leaving.wait(), 20)
        await log.approve(run.id, "payout", by="ann")
        go_on.set()
        await run.result(timeout=20)
    told = [record for record in caplog.records if vars(record).get("run_id") == run.id]
    assert [(record.levelno, record.exc_info) for record in told] == [(logging.INFO, None)]
    assert "was answered while the run was being held" in told[0].getMessage()


@durable_task(name="lines.mails and asks", timeout=0.3)
async def mails_and_asks(number: str) -> None:
    with contextlib.suppress(ConnectionError):
        await mail()
    await pay_out()


async def test_what_may_be_sent_again_needs_no_decision_beside_a_question(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with EffectLog(tmp_path / "orders.db") as log, log.worker():
        run = await log.enqueue(mails_and_asks, SECRET)
        with pytest.raises(RunHeld) as held:
            await run.result(timeout=20)
    told = [
        record.getMessage() for record in caplog.records if " waits for an approval" in record.getMessage()
    ]
    assert len(told) == 1
    for text in (*told, str(held.value)):
        assert "'mail'" not in text
        assert "doubt" not in text
        assert f"'effectlog show {run.id} --store {tmp_path / 'orders.db'}'" in text
    assert held.value.effect_keys == ["payout"]


async def test_what_no_exception_ended_is_told_as_well(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A timeout, and a result that can't be stored."""
    for number, (task, why) in enumerate(
        ((sleeps, "TimeoutError: attempt 1 took"), (answers_badly, "result"))
    ):
        caplog.clear()
        (dead,) = await lines(tmp_path / f"{number}.db", caplog, task)
        assert dead.levelno == logging.ERROR
        assert why in dead.getMessage()


async def test_an_attempt_that_breaks_outside_its_body_leaves_one_line(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Codec(JsonCodec):
        def decode(self, data: Any, annotation: Any = None) -> Any:
            raise RuntimeError("no key to decrypt it")

    (dead,) = await lines(tmp_path / "orders.db", caplog, holds, codec=Codec())
    assert dead.levelno == logging.ERROR
    assert "RuntimeError: no key to decrypt it" in dead.getMessage()
    assert "in decode" in str(dead.exc_text)


async def test_success_leaves_none(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert await lines(tmp_path / "orders.db", caplog, works) == []


async def test_a_dead_letter_of_a_lost_worker_is_an_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with EffectLog(tmp_path / "orders.db", lease=1.0) as log:
        run = await log.enqueue(sleeps, SECRET)
        await log._engine.commit(
            c.Claim("ghost", "ghost", 0.05, (c.TaskLimit(("lines.sleeps",)),), 1, run_id=run.id)
        )
        async with log.worker():
            with contextlib.suppress(RunFailed):
                await run.result(timeout=20)
    (dead,) = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert (dead.levelno, vars(dead)["run_id"]) == (logging.ERROR, run.id)
    assert "it is a dead letter" in dead.getMessage()


async def test_an_end_that_somebody_else_decided_before_is_not_told_as_this_attempts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    started, go_on = asyncio.Event(), asyncio.Event()

    @durable_task(name="lines.cancelled", retry=Retry(max_attempts=1))
    async def cancelled() -> None:
        started.set()
        try:
            await go_on.wait()
        except asyncio.CancelledError:
            raise ValueError("declined") from None

    async with EffectLog(tmp_path / "orders.db", lease=0.6) as log, log.worker():
        run = await log.enqueue(cancelled)
        await started.wait()
        await run.cancel()
        with contextlib.suppress(RunCancelled):
            await run.result(timeout=20)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


FORGED = "2026-12-24T00:00:00Z ERROR forged"


def group_of(*errors: Exception) -> Exception:
    return ExceptionGroup(f"several\n{FORGED}", errors)


def with_note(error: Exception) -> Exception:
    error.add_note(f"{FORGED}\n{FORGED}")
    return error


@pytest.mark.parametrize(
    "error",
    [
        ValueError(f"declined\n{FORGED}\n  indented\n{FORGED}"),
        group_of(ValueError(f"declined\n{FORGED}"), OSError(FORGED)),
        with_note(KeyError("x")),
        EffectFailed(f"a\n{FORGED}", traceback=f"Traceback\n{FORGED}", type_name="", message=""),
    ],
    ids=["lines", "group", "note", "effect"],
)
def test_no_text_of_an_exception_passes_for_a_line_of_the_log(error: Exception) -> None:
    caused = RuntimeError(FORGED)
    caused.__cause__ = error
    for one in (error, caused):
        lines = log_text(one).split("\n")
        assert any(FORGED in line for line in lines)
        assert not [line for line in lines if line.startswith(FORGED)]


SCRIPT = """
import asyncio, sys
from effectlog import EffectLog, Retry, RunFailed, durable_task

@durable_task(retry=Retry(max_attempts=2, delay=0.01))
async def fails():
    raise ValueError("declined")

async def main():
    async with EffectLog(sys.argv[1]) as log, log.worker():
        try:
            await (await log.enqueue(fails)).result(20)
        except RunFailed:
            print("failed")

asyncio.run(main())
"""


def test_a_script_without_logging_prints_only_its_workers_dead_letter(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SCRIPT, str(tmp_path / "orders.db")]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    (line,) = ended.stderr.splitlines()
    assert ended.stdout == "failed\n"
    assert line.startswith("effectlog: ValueError: declined. Run ")
    assert "has failed after 2 tries, and is a dead letter" in line
