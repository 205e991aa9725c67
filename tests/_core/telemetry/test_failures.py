"""A tracer that raises, an exporter that fails or takes its time: the run goes on, and its outcome was
recorded first."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import logging.config
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.trace import (
    INVALID_SPAN_CONTEXT,
    NonRecordingSpan,
    NoOpTracer,
    NoOpTracerProvider,
    Span,
    Tracer,
)
from opentelemetry.trace import TracerProvider as ApiTracerProvider
from support.allowed_warnings import allows

from effectlog import EffectLog, EffectLogWarning, Retry, durable_task, effect, telemetry

pytestmark = allows("no-key")

here: dict[str, Any] = {}


@effect(key="one")
def one() -> int:
    return 1


@effect(key="two")
async def two() -> int:
    return 2


@durable_task(name="harm.both")
async def both() -> int:
    return one() + await two()


class Unending(NonRecordingSpan):
    def end(self, end_time: int | None = None) -> None:
        raise RuntimeError("no end today")


class Broken(NoOpTracerProvider, NoOpTracer):
    """A tracer that raises. The SDK's own may keep the errors of its processors to itself."""

    def __init__(self, where: str) -> None:
        self.where = where

    def get_tracer(self, *args: Any, **kwargs: Any) -> Tracer:
        return self

    def start_span(self, *args: Any, **kwargs: Any) -> Span:
        if self.where == "start":
            raise RuntimeError("no span today")
        return Unending(INVALID_SPAN_CONTEXT)


class Failing(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        raise ConnectionError("no collector")


class Slow(SpanExporter):
    """Blocks whoever ends the span of a request, and asks the store meanwhile what it knows."""

    def __init__(self) -> None:
        self.known: list[str] = []

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        if spans[0].name.startswith("effect"):
            deadline = time.monotonic() + 5
            while not (state := here["state"]()) and time.monotonic() < deadline:
                time.sleep(0.01)
            self.known.append(state)
        return SpanExportResult.SUCCESS


@pytest.fixture(autouse=True)
def reset() -> Iterator[None]:
    yield
    telemetry.configure()


async def result_with(store: str, processor: SpanProcessor) -> int:
    provider = TracerProvider()
    provider.add_span_processor(processor)
    return await result_traced_by(store, provider)


async def result_traced_by(store: str, provider: ApiTracerProvider) -> int:
    telemetry.configure(tracer_provider=provider)
    async with EffectLog(store) as log:
        run = await log.enqueue(both)
        async with log.worker():
            return await asyncio.wait_for(run.result(), 20)


@pytest.mark.parametrize("where", ["start", "end"])
async def test_a_tracer_that_raises(
    store: str, where: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await result_traced_by(store, Broken(where)) == 3
    told = [r for r in caplog.records if "telemetry failed" in r.getMessage()]
    assert told
    assert len({r.getMessage() for r in told}) == len(told)
    assert all(r.levelno == logging.WARNING for r in told)


async def test_an_exporter_that_fails(store: str) -> None:
    assert await result_with(store, SimpleSpanProcessor(Failing())) == 3


async def test_an_outcome_is_stored_while_an_exporter_keeps_the_thread(store: str) -> None:
    reader = sync_reader(store)
    here["state"] = reader
    exporter = Slow()
    assert await result_with(store, SimpleSpanProcessor(exporter)) == 3
    assert exporter.known == ["completed", "completed"]


def sync_reader(store: str) -> Any:
    """Reads, as another process would, whether the newest effect is completed."""
    import sqlite3

    seen: set[str] = set()

    def state() -> str:
        with closing(sqlite3.connect(store)) as connection, connection:
            rows = connection.execute("SELECT effect_key, state FROM effectlog_effects").fetchall()
        done = {key for key, state in rows if state == "completed"} - seen
        seen.update(done)
        return "completed" if done else ""

    return state


class Wrapped:
    """As tracing packages put it around a connection: it says that it is one, and a C method refuses it."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    __class__ = sqlite3.Connection  # type: ignore[assignment]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


async def test_a_log_whose_connections_are_traced_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *given, **options: Wrapped(connect(*given, **options)))
    async with EffectLog(tmp_path / "traced.db") as log:
        assert await log.run(both) == 3
    assert [line.getMessage() for line in caplog.records] == []


async def test_a_set_up_of_logging_that_hides_dead_letters_is_named(store: str) -> None:
    logger = logging.getLogger("effectlog")
    logging.config.dictConfig({"version": 1, "incremental": False, "root": {}})  # Disables what exists.
    try:
        assert logger.disabled
        async with EffectLog(store) as log:
            with pytest.warns(EffectLogWarning, match="disable_existing_loggers to False") as caught:
                async with log.worker():
                    pass
            assert [Path(warning.filename).name for warning in caught] == [Path(__file__).name]
    finally:
        for each in logging.root.manager.loggerDict.values():
            if isinstance(each, logging.Logger):
                each.disabled = False


# Danger: a logging filter, or a factory of records, raises in one of our threads. It knows only those of
# its own application.

request_id: contextvars.ContextVar[str] = contextvars.ContextVar("request_id")  # Set in web requests alone.
asked: list[int] = []


class NamesTheRequest(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        asked.append(record.levelno)
        record.request_id = request_id.get()
        return True


def record_of_a_request(*about: Any, **more: Any) -> logging.LogRecord:
    record = logging.LogRecord(*about, **more)
    NamesTheRequest().filter(record)
    return record


@pytest.fixture(params=["filter", "factory"])
def _broken(request: pytest.FixtureRequest) -> Iterator[None]:
    logger, broken, factory = logging.getLogger("effectlog"), NamesTheRequest(), logging.getLogRecordFactory()
    asked.clear()
    if request.param == "filter":
        logger.addFilter(broken)
    else:
        logging.setLogRecordFactory(record_of_a_request)
    yield
    logger.removeFilter(broken)
    logging.setLogRecordFactory(factory)


@effect(key="send")
def send() -> str:
    if not asked:  # The second request is told of first.
        raise ConnectionError("the answer was lost")
    return "sent"


@durable_task(retry=Retry(max_attempts=2, delay=0.0))
def sends() -> str:
    return send()


@pytest.mark.usefixtures("_broken")
def test_what_is_told_of_goes_on_all_the_same(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with EffectLog(tmp_path / "log.db") as log, log.sync.worker():
        run = log.sync.enqueue(sends)
        assert run.result(timeout=30) == "sent"
        (record,) = run.record().effects
    assert logging.WARNING in asked, "nothing was told, so nothing was tried"
    assert record.requests == 2
    assert "LookupError" in capsys.readouterr().err
