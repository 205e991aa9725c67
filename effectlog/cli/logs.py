"""Sends the worker command's logs, application logs and warnings to standard error.

An application's own logging configuration is preserved. An operator who sets a log format or level always
gets log output. Logged text can never be mistaken for a separate log record.
"""

from __future__ import annotations

import json
import logging
import warnings
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from effectlog import telemetry, user_warnings
from effectlog.cli.output import echo
from effectlog.clock import utc
from effectlog.context import attempt_or_none, current_request
from effectlog.error_info import log_text
from effectlog.printable import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

logger = logging.getLogger("effectlog")

_LEVELS = ["debug", "info", "warning", "error"]
_SILENT = (logging.NullHandler, logging.FileHandler)
"""Handler types that write nothing to standard error."""
_DRIVERS = ("aiosqlite", "asyncio", "psycopg")
"""Libraries used by the store. Their debug output would flood the log and expose stored values."""
_FIELDS = {
    "run": "run_id",
    "task": "task",
    "attempt": "attempt",
    "effect_key": "effect_key",
    "idempotency_key": "idempotency_key",
    "correlation_id": "correlation_id",
    "trace_id": "trace_id",
}
"""Maps each field name in the output to its key in a log record's ``extra``."""
_LEVEL, _FORMAT, _KEPT = "effectlog.log_level", "effectlog.log_format", "effectlog.warnings"


def log_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the ``--log-level`` and ``--log-format`` options, which ``set_up`` reads."""
    command = click.option(
        "--log-format",
        type=click.Choice(["text", "json"]),
        default="text",
        show_default=True,
        envvar="EFFECTLOG_LOG_FORMAT",
        show_envvar=True,
        expose_value=False,
        callback=_keep(_FORMAT),
        help="Log as readable text, or as one JSON object per line.",
    )(command)
    return click.option(
        "--log-level",
        type=click.Choice(_LEVELS, case_sensitive=False),
        default="info",
        show_default=True,
        envvar="EFFECTLOG_LOG_LEVEL",
        show_envvar=True,
        expose_value=False,
        callback=_keep(_LEVEL),
        help="Minimum level to log. Applies to the application's loggers as well.",
    )(command)


def _keep(name: str) -> Callable[[click.Context, click.Parameter, str], None]:
    def callback(ctx: click.Context, parameter: click.Parameter, value: str) -> None:
        given = ctx.get_parameter_source(parameter.name or "") is not ParameterSource.DEFAULT
        ctx.meta[name] = value, given

    return callback


@contextmanager
def warnings_kept() -> Iterator[None]:
    """Buffer warnings during imports to log them later, since the imported modules may configure logging."""
    kept: list[tuple[Any, ...]] = []
    shown, warnings.showwarning = warnings.showwarning, lambda *warning: kept.append(warning)
    try:
        yield
    except BaseException:
        _show(kept, shown)  # Logging will never be configured, so print the warnings now.
        raise
    finally:
        warnings.showwarning = shown
    click.get_current_context().meta[_KEPT] = kept


def _show(kept: list[tuple[Any, ...]], show: Callable[..., object]) -> None:
    for warning in kept:
        show(*warning)


def set_up() -> None:
    """Log to standard error, unless the application has configured logging. Redirect warnings to the log."""
    # The application's dictConfig may have disabled this logger, which was created before that call.
    logger.disabled = False
    context = click.get_current_context()
    (level, level_given), (form, form_given) = context.meta[_LEVEL], context.meta[_FORMAT]
    theirs = [handler for handler in logging.root.handlers if not _is_exporter(handler)]
    given = level_given or form_given
    if not theirs or (given and all(isinstance(handler, _SILENT) for handler in theirs)):
        handler = logging.StreamHandler()
        handler.setFormatter(JsonLines() if form == "json" else TextLines())
        logging.root.addHandler(handler)
        context.call_on_close(lambda: logging.root.removeHandler(handler))
        if level_given or not theirs:
            _set_level(logging.root, level.upper(), context)
        for name in _DRIVERS if level == "debug" else ():
            driver = logging.root.getChild(name)
            if driver.level == logging.NOTSET:
                _set_level(driver, logging.INFO, context)
    elif given:
        logger.warning(
            "effectlog: the application or its launcher has already configured logging, so --log-level and "
            "--log-format do nothing"
        )
    user_warnings.by_log = True
    logging.captureWarnings(capture=True)
    context.call_on_close(_reset)
    _show(context.meta.pop(_KEPT, []), warnings.showwarning)


def _is_exporter(handler: logging.Handler) -> bool:
    """Whether this is an OpenTelemetry handler, which exports records without printing them."""
    return any(kind.__module__.startswith("opentelemetry.") for kind in type(handler).__mro__)


def _set_level(changed: logging.Logger, level: int | str, context: click.Context) -> None:
    before = changed.level
    changed.setLevel(level)
    context.call_on_close(lambda: changed.setLevel(before))


def _reset() -> None:
    user_warnings.by_log = False
    logging.captureWarnings(capture=False)


def announce(line: str) -> None:
    """Announce that the worker is ready: as a log record in JSON format, otherwise as a plain line."""
    if click.get_current_context().meta[_FORMAT][0] == "json":
        logger.info("%s", line)
    else:
        echo(line, err=True)


class TextLines(logging.Formatter):
    """Formats log records as text, with a UTC timestamp and the run that each record belongs to.

    Continuation lines are indented, so untrusted text never appears at the start of a line.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = _message(record)
        if record.name != logger.name:  # effectlog's own messages already start with the package name.
            text = f"{record.name}: {text}"
        where = _context_fields(record)
        if where["run"] is not None and str(where["run"]) not in text:
            text += f" (run {where['run']}, attempt {where['attempt']} of {where['task']})"
        parts = (text, _exception(record), record.stack_info)
        lines = printable("\n".join(part for part in parts if part).expandtabs())
        time = _time(record).replace("+00:00", "Z")
        return f"{time} {record.levelname} " + lines.replace("\n", "\n  ")


class JsonLines(logging.Formatter):
    """Formats each log record as a single-line ASCII JSON object."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the JSON line, which always contains every field."""
        line = {
            "time": _time(record),
            "level": record.levelname,
            "logger": record.name,
            "message": _message(record),
            **_context_fields(record),
            "exception": _exception(record),
        }
        return json.dumps(line, default=str)


def _time(record: logging.LogRecord) -> str:
    return utc(record.created).isoformat(timespec="milliseconds")


def _context_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return the record's run and trace fields, defaulting to those of the current attempt and span."""
    fields, here, attempt = vars(record), current_request(), attempt_or_none()
    found: dict[str, Any] = dict.fromkeys(
        ("run", "task", "attempt", "effect_key", "idempotency_key", "correlation_id", "trace_id", "span_id")
    )
    if attempt is not None:
        found |= {"run": attempt.run_id, "task": attempt.view.task, "attempt": attempt.view.number}
        found["correlation_id"] = attempt.run.correlation_id
        found["trace_id"] = telemetry.trace_id_of(attempt.run)
        if user_warnings.show_effect_keys:
            found["idempotency_key"] = attempt.run.idempotency_key
            found["effect_key"] = here.key if here is not None else None
    if (span := telemetry.current_ids()) is not None:
        found["trace_id"], found["span_id"] = span
    return found | {name: fields[field] for name, field in _FIELDS.items() if field in fields}


def _exception(record: logging.LogRecord) -> str | None:
    error = record.exc_info[1] if record.exc_info else None
    return record.exc_text or (None if error is None else log_text(error))


def _message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except Exception as error:  # A formatting error must not drop or replace the log line.
        return f"{record.msg} ({type(error).__name__}: the arguments do not match the format)"
