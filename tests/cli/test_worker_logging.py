"""Danger: a worker's log hides the application's lines, shows values, says things twice, or can't be
parsed."""

from __future__ import annotations

import json
import logging
import re
import signal
from pathlib import Path
from typing import Any

import aiosqlite
import pytest

from effectlog import EffectLog, durable_task
from effectlog.cli.worker import JsonLines

APP = """
import logging, warnings
from effectlog import Destination, Retry, durable_task, effect
{setup}
log = logging.getLogger("shop.orders")
driver = logging.getLogger("aiosqlite")

warnings.warn("said while it was imported")

@effect(key="charge")
def charge(card):
    log.info("charging")
    return "4111-1111"

@durable_task(name="logged.sells", retry=Retry(max_attempts=2, delay=0.01))
async def sells(card):
    log.debug("a detail")
    driver.debug("insert %s", "4111-1111")
    charge(card)
    charge(card)
    raise ValueError("two\\nlines, \\x1b[2J and \\udc80")
"""
SECRET = "4111-1111"


@durable_task(name="logged.sells")
async def sells(card: str) -> None:
    """As it is enqueued here; the worker executes the other one."""


def served(terminal: Any, *options: str, setup: str = "", **environment: str) -> list[str]:
    """The lines of a worker that executes one run to its dead letter."""
    (terminal.folder / "logged_app.py").write_text(APP.format(setup=setup))
    with terminal.log() as log:
        log.sync.enqueue(sells.with_options(idempotency_key="order:A-42", correlation_id="cart 7"), SECRET)
    lines: list[str] = []
    with terminal.start("worker", "logged_app", *options, env=environment) as process:
        for line in process.stderr:
            lines.append(line.rstrip("\n"))
            if "is a dead letter" in line:
                process.send_signal(signal.SIGTERM)
    assert process.returncode == 0, lines
    assert SECRET not in "".join(lines)
    return lines


def test_json_is_one_object_a_line_and_says_where_each_belongs(terminal: Any) -> None:
    lines = [json.loads(line) for line in served(terminal, "--log-format", "json", "--log-level", "debug")]
    keys = {"time", "level", "logger", "message", "run", "task", "attempt", "exception"}
    keys |= {"effect_key", "idempotency_key", "correlation_id", "trace_id", "span_id", "code"}
    assert all(line.keys() == keys for line in lines)

    charging, *more = [line for line in lines if line["message"] == "charging"]
    assert not more, "a completed effect was called again"
    assert (charging["logger"], charging["level"]) == ("shop.orders", "INFO")
    assert (charging["task"], charging["attempt"]) == ("logged.sells", 1)
    assert charging["effect_key"] == "charge"
    assert {(line["idempotency_key"], line["correlation_id"]) for line in lines if line["run"]} == {
        ("order:A-42", "cart 7")
    }
    retried, dead = [line for line in lines if "ValueError" in line["message"]]
    assert [retried["level"], dead["level"]] == ["WARNING", "ERROR"]
    assert [retried["attempt"], dead["attempt"]] == [1, 2]
    assert retried["run"] == dead["run"] == charging["run"]
    assert 'raise ValueError("two' in dead["exception"]
    assert [line["attempt"] for line in lines if line["message"] == "a detail"] == [1, 2]
    assert sum(" serves " in line["message"] for line in lines) == 1
    # Each attempt uses the key twice, which is warned of: by the log, and by nothing else.
    repeated = [line for line in lines if "was used again" in line["message"]]
    assert [(line["logger"], line["attempt"]) for line in repeated] == [("effectlog", 1), ("effectlog", 2)]
    assert [line["code"] for line in lines if line["code"]] == ["key-reused"] * 2
    assert sum("said while it was imported" in line["message"] for line in lines) == 1


@pytest.mark.parametrize(("action", "count"), [("ignore", 0), ("error", 2)])
def test_the_worker_obeys_a_filter_for_one_code(terminal: Any, action: str, count: int) -> None:
    lines = served(terminal, setup=rf"warnings.filterwarnings('{action}', r'.*\[key-reused\]$')")
    assert sum("[key-reused]" in line for line in lines) == count
    assert any("ValueError" in line and "is a dead letter" in line for line in lines)


def test_text_shows_the_applications_lines_from_a_level_on(terminal: Any) -> None:
    lines = served(terminal)
    (charging,) = [line for line in lines if "INFO shop.orders: charging" in line]
    assert charging.endswith("attempt 1 of logged.sells)"), "it doesn't say of which run it is"
    assert not any("a detail" in line for line in lines)
    assert sum("was used again" in line for line in lines) == 2
    assert not any("\x1b" in line for line in lines)
    # Every record begins with its time in UTC, and no text of an exception does.
    records = [line for line in lines if not line.startswith(("  ", "effectlog: worker "))]
    assert records
    assert all(re.match(r"\d{4}-\d\d-\d\dT[\d:.]+Z [A-Z]+ \S+: ", line) for line in records), records
    assert sum("lines," in line for line in lines) == 2 * 3, (
        "not in message, source and text of each traceback"
    )
    assert not any("effectlog/_core/" in line for line in lines), "frames of the package itself"


EXPORTER = """
class Exporter(logging.Handler):
    __module__ = "opentelemetry.instrumentation.logging.handler"
    def emit(self, record): ...
logging.getLogger().addHandler(Exporter())
"""


def test_an_exporter_on_the_root_logger_does_not_silence_the_worker(terminal: Any) -> None:
    """As LoggingInstrumentor puts it there, whose package can't be installed beside the newest SDK."""
    lines = served(terminal, setup=EXPORTER)
    assert sum("INFO shop.orders: charging" in line for line in lines) == 1


def test_who_asks_for_lines_gets_them_beside_a_file(terminal: Any) -> None:
    setup = f"logging.basicConfig(filename={str(terminal.folder / 'app.log')!r}, level='INFO')"
    lines = served(terminal, "--log-format", "json", setup=setup)
    assert "charging" in [json.loads(line)["message"] for line in lines]
    assert "charging" in (terminal.folder / "app.log").read_text()


def test_the_environment_sets_it_as_well(terminal: Any) -> None:
    lines = served(terminal, EFFECTLOG_LOG_LEVEL="WARNING", EFFECTLOG_LOG_FORMAT="json")
    assert {json.loads(line)["level"] for line in lines} == {"WARNING", "ERROR"}


def test_an_application_that_sets_up_logging_keeps_what_it_set_up(terminal: Any) -> None:
    setup = (
        "import sys\nif '-m' in sys.orig_argv: logging.basicConfig(format='MINE %(message)s', level='INFO')"
    )
    lines = served(terminal, "--log-format", "json", setup=setup)
    assert "MINE charging" in lines
    assert sum("--log-level and --log-format do nothing" in line for line in lines) == 1


def test_a_set_up_that_disables_existing_loggers_hides_no_dead_letter(terminal: Any) -> None:
    """As dictConfig does unless told otherwise, and ours exists before the application is imported."""
    console = "{'class': 'logging.StreamHandler'}"
    root = "{'level': 'INFO', 'handlers': ['console']}"
    setup = (
        "import logging.config\n"
        f"logging.config.dictConfig({{'version': 1, 'handlers': {{'console': {console}}}, 'root': {root}}})"
    )
    assert sum("is a dead letter" in line for line in served(terminal, setup=setup)) == 1


def record(message: str, *args: object, **more: Any) -> logging.LogRecord:
    made = logging.LogRecord("app", logging.INFO, "app.py", 1, message, args, None)
    vars(made).update(more)
    return made


@pytest.mark.parametrize(
    "odd",
    [
        record("a\nb\r\u2028\x00\ud800\x1b[0m"),
        record("%s and %s", 1),
        record("%d", "no number"),
        record("fine", run_id=object(), task=b"x", attempt={1}),
        record("fine", exc_info=(ValueError, ValueError("two\nlines"), None)),
        record(object()),  # type: ignore[arg-type]
    ],
)
def test_no_record_breaks_a_line(odd: logging.LogRecord) -> None:
    line = JsonLines().format(odd)
    assert "\n" not in line
    assert line.isascii()
    assert json.loads(line)["logger"] == "app"


def test_nonsense_is_refused(terminal: Any) -> None:
    done = terminal.inside("worker", "shop_app", "--log-level", "loud")
    assert done.code == 2
    assert "debug" in done.err


async def test_what_a_database_driver_logs_holds_no_values(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """In the user's own process, with everything logged that anybody logs."""
    caplog.set_level("DEBUG")
    async with EffectLog(tmp_path / "orders.db") as log, log.worker():
        async with aiosqlite.connect(tmp_path / "orders.db") as connection:
            run = await log.within(connection).enqueue(sells, SECRET)
            await connection.commit()
        await run.result(timeout=20)
    assert SECRET not in caplog.text
    assert "aiosqlite" in {entry.name for entry in caplog.records}, "nothing was logged, so nothing was tried"
