"""Log lines name run, task, attempt and effect, and are written where the SDK finds the trace."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest
from opentelemetry import trace

from effectlog import EffectLog, Retry, RunFailed, durable_task, effect
from effectlog._core import telemetry
from effectlog.store import commands as c

if TYPE_CHECKING:
    from support.telemetry_seen import Seen

here: dict[str, Any] = {}


@effect(key="post", in_doubt="resend")
def post() -> None:
    if here.pop("breaks", False):
        raise ConnectionError("no answer")


@durable_task(name="logged.posting", retry=Retry(delay=0.01))
def posting() -> None:
    post()


class Tracing(logging.Handler):
    """Notes the span that is current when a line is written, as the SDK's logging integration does."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[tuple[logging.LogRecord, int]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append((record, trace.get_current_span().get_span_context().span_id))


def fields(record: logging.LogRecord) -> list[Any]:
    return [getattr(record, name, None) for name in ("run_id", "task", "attempt", "effect_key")]


async def test_a_resend_warns_and_a_takeover_is_one_line(
    store: str, seen: Seen, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "effectlog")
    handler = Tracing()
    logging.getLogger("effectlog").addHandler(handler)
    here["breaks"] = True
    try:
        async with EffectLog(store) as log:
            run = await log.enqueue(posting)
            limits = (c.TaskLimit(("logged.posting",)),)
            await log._engine.commit(c.Claim("ghost", "ghost", 0.05, limits, 1, run_id=run.id))
            async with log.worker(), log.worker():
                await asyncio.wait_for(run.result(), 20)
    finally:
        logging.getLogger("effectlog").removeHandler(handler)

    told = [line for line in handler.lines if line[0].levelno >= logging.INFO]
    takeover, failed, resend = [line for line in told if run.id in line[0].getMessage()]
    assert (takeover[0].levelno, fields(takeover[0])) == (logging.INFO, [run.id, "logged.posting", 1, None])
    assert (failed[0].levelno, fields(failed[0])) == (logging.WARNING, [run.id, "logged.posting", 2, "post"])
    assert (resend[0].levelno, fields(resend[0])) == (logging.WARNING, [run.id, "logged.posting", 3, "post"])
    last = seen.named("attempt logged.posting")[-1]
    assert resend[1] == last.context.span_id


async def test_a_line_written_after_the_body_belongs_to_the_attempt(store: str, seen: Seen) -> None:
    handler = Tracing()
    logging.getLogger("effectlog").addHandler(handler)
    begun, go_on = asyncio.Event(), asyncio.Event()

    @durable_task(name="logged.losing")
    async def losing() -> None:
        begun.set()
        await go_on.wait()

    try:
        async with EffectLog(store) as log, log.worker():
            run = await log.enqueue(losing)
            await asyncio.wait_for(begun.wait(), 20)
            await run.cancel(force=True)
            go_on.set()
    finally:
        logging.getLogger("effectlog").removeHandler(handler)

    ((line, span_id),) = [(r, s) for r, s in handler.lines if r.levelno >= logging.WARNING]
    attempt = seen.one("attempt logged.losing")
    assert fields(line) == [run.id, "logged.losing", 1, None]
    assert span_id == attempt.context.span_id
    assert (attempt.attributes or {})["effectlog.outcome"] == "lost"
    assert attempt.status.status_code.name == "ERROR"


async def test_a_line_and_a_run_lead_to_their_trace(store: str, seen: Seen) -> None:
    found: list[tuple[str, str] | None] = []

    @durable_task(name="logged.asking")
    async def asking() -> None:
        found.append(telemetry.current_ids())

    async with EffectLog(store) as log, log.worker():
        run = await log.enqueue(asking)
        await asyncio.wait_for(run.result(), 20)
        stored = await log.run_service.stored(run.id)

    context = seen.one("attempt logged.asking").context
    assert found == [(f"{context.trace_id:032x}", f"{context.span_id:016x}")]
    assert telemetry.trace_id_of(stored) == f"{context.trace_id:032x}"
    stored.trace = '{"traceparent": 7}'  # The first attempt's own context is there as well.
    assert telemetry.trace_id_of(stored) == f"{context.trace_id:032x}"
    stored.attempts[0].trace = "["
    assert (telemetry.trace_id_of(stored), telemetry.current_ids()) == (None, None)


async def test_fields_that_the_application_gives_every_record_break_no_line(
    store: str, caplog: pytest.LogCaptureFixture
) -> None:
    """``logging`` refuses fields of ``extra`` that a record has already, and the attempt's end with them."""
    plain = logging.getLogRecordFactory()

    def made(*args: Any, **options: Any) -> logging.LogRecord:
        record = plain(*args, **options)
        vars(record).update(correlation_id="-", trace_id="-", run_id="-", task="-")
        return record

    @durable_task(name="logged.failing", retry=Retry(max_attempts=1))
    async def failing() -> None:
        raise ValueError("declined")

    logging.setLogRecordFactory(made)
    try:
        async with EffectLog(store) as log, log.worker():
            run = await log.enqueue(failing.with_options(correlation_id="cart 7"))
            with pytest.raises(RunFailed):
                await run.result(timeout=20)
    finally:
        logging.setLogRecordFactory(plain)
    (dead,) = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert fields(dead) == [run.id, "logged.failing", 1, None]
    assert vars(dead)["correlation_id"] == "cart 7"


def test_a_library_installs_no_handler_but_the_one_that_prints_nothing() -> None:
    script = "import logging, effectlog, effectlog.telemetry; print(logging.getLogger('effectlog').handlers)"
    command = [sys.executable, "-c", script]
    assert (
        subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
        == "[<NullHandler (NOTSET)>]"
    )
