"""The commands ``doctor``, ``limits`` and ``ui``, which show the state of the whole system."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import click
from click.core import ParameterSource

from effectlog._base.model import RUN_ID, LimitRecord, RunState
from effectlog._base.printable import counted, moment, one_line
from effectlog._tools.doctor.examination import Health, PendingFacts, examine
from effectlog._tools.doctor.new_code import compare, missing_keys
from effectlog._tools.operator.formats import ago, pace, size
from effectlog._tools.operator.parsing import read_moment
from effectlog._tools.operator.workers import WorkerFacts
from effectlog.cli.command import COMMAND, Invocation, command, load
from effectlog.cli.json_output import dumps
from effectlog.cli.options import module_option, usage_of
from effectlog.cli.output import (
    Column,
    Failure,
    echo,
    is_piped,
    is_terminal,
    stderr_is_stdout,
    stderr_is_terminal,
    table,
    width,
)
from effectlog.codec import JsonCodec

_LABELS = {"wal_reset_bug": "SQLite's data-loss bug", "clock": "leases are timed by", "wall": "store's time"}
_PENDING = (
    Column("PENDING TASK", flexible=True),
    Column("RUNS", right=True),
    Column("NEXT DUE", right=True),
    Column("A LIVE WORKER KNOWS IT"),
    Column("NOTE", flexible=True),
)
_KEYS = (Column("RUN NAMED ABOVE"), Column("KEY", flexible=True))
_WORKERS = (
    Column("WORKER", flexible=True),
    Column("PID", right=True),
    Column("ALIVE"),
    Column("REPORTED", right=True),
    Column("LOOKED FOR WORK", right=True),
    Column("TASKS", flexible=True),
)


@command
@click.option(
    "--since",
    default="7d",
    show_default=True,
    metavar="D",
    help="Ignore dead letters older than this: 12h, 7d, 4w, or a timestamp. If given, also name the effects "
    "that may have been applied twice since then.",
)
@module_option("Instead, check that this code can resume the stored runs. Changes nothing; repeatable.")
@click.option(
    "--retired",
    multiple=True,
    metavar="NAME",
    help="With --module: a task or effect that may be gone, or have a new key=.",
)
def doctor(cli: Invocation, since: str, modules: tuple[str, ...], retired: tuple[str, ...]) -> None:
    """Report the health of the store, workers and runs. Exits with status 1 if an operator must act."""
    if modules:
        _compare_code(cli, modules, retired)
        return
    if retired:
        raise click.UsageError("--retired needs --module, which names the new code")
    now = datetime.now(UTC)
    with usage_of("--since"):
        recent = max(now - read_moment(since, now)[0], timedelta(0))
    # The search for copies reads every effect, which a check on a timer shouldn't.
    given = click.get_current_context().get_parameter_source("since") is not ParameterSource.DEFAULT
    found = cli.read(lambda log: examine(log.run_service, recent, with_copies=given))
    if type(cli.codec) is not JsonCodec:
        found.problems.extend(cli.read_as_it_is(lambda store: missing_keys(store, cli.codec)))
    if not cli.as_json:  # Add --store to the suggested commands so that they can be pasted.
        found.problems[:] = map(cli.pasteable, found.problems)
        found = replace(found, remarks=tuple(map(cli.pasteable, found.remarks)))
    echo(dumps(found) if cli.as_json else _report(found))
    _fail_for(cli, found.problems)


def _compare_code(cli: Invocation, modules: tuple[str, ...], retired: tuple[str, ...]) -> None:
    for module in modules:
        load(module)
    found = cli.read_as_it_is(lambda store: compare(store, retired, cli.codec))
    lines = [_problem(problem) for problem in found.problems] or ["no problem found"]
    lines += [f"compared {counted(found.compared, 'unfinished or failed run')} with the code"]
    lines += [f"left out: {one_line(runs)}" for runs in found.left_out]
    cli.report(found, "\n".join(lines))
    _fail_for(cli, found.problems)


def _fail_for(cli: Invocation, problems: list[str]) -> None:
    if problems:
        count = f"{counted(len(problems), 'problem')} found"
        # A scheduled job may capture only standard error, but a person has just read the problems.
        seen = not cli.as_json and (stderr_is_stdout() or (stderr_is_terminal() and is_piped()))
        raise Failure(count if seen else f"{count}: {'; '.join(problems)}")


def _problem(text: str) -> str:
    """Give each sentence a line, and wrap it in a terminal. A command stays whole, so it can be pasted."""
    lines = ["!"]
    for match in re.finditer(rf"\(?{COMMAND.pattern}\S*|\S+", one_line(text)):
        word, line = match[0], lines[-1]
        new_sentence = line.endswith(".") and not word[0].islower()
        if new_sentence or (is_terminal() and len(line) + len(word) >= width()):
            lines.append(" ")
        lines[-1] += f" {word}"
    return "\n".join(lines)


def _report(found: Health) -> str:
    """Format the verdict and the problems, then the runs and workers, and last the store's details."""
    count = len(found.problems)
    verdict = f"{counted(count, 'problem') if count else 'nothing'} need{'' if count > 1 else 's'} a person"
    counts = " · ".join(f"{state} {found.states.get(state, 0):,}" for state in RunState)
    parts = [verdict, *map(_problem, found.problems), *map(one_line, found.remarks)]
    if named := sorted(found.run_keys.keys() & {match[0] for match in RUN_ID.finditer(" ".join(parts))}):
        parts.append(table(_KEYS, [(run_id, found.run_keys[run_id]) for run_id in named]))
    parts.append(f"{'runs':<14}{counts}")
    if found.pending:
        parts.append(table(_PENDING, [_pending(row) for row in found.pending]))
    parts.append(table(_WORKERS, [_worker(row) for row in found.workers]) if found.workers else "no workers")
    if found.paused:
        parts.append(f"paused schedules  {one_line(', '.join(found.paused))}")
    if found.oldest_doubt_at is not None:
        parts.append(f"oldest doubt  {moment(found.oldest_doubt_at)} ({ago(found.oldest_doubt_at)})")
    parts.append(_facts(found.store | found.clock))
    return "\n\n".join(parts)


def _facts(facts: dict[str, Any]) -> str:
    lines = {_LABELS.get(name, name.replace("_", " ")): _fact(name, value) for name, value in facts.items()}
    wide = max(14, *(len(label) + 2 for label in lines))
    return "\n".join(f"{label:<{wide}}{text}" for label, text in lines.items())


def _fact(name: str, value: object) -> str:
    if isinstance(value, list):
        return f"{len(value):,}"
    if isinstance(value, dict):
        return " · ".join(f"{one_line(kind)} {count:,}" for kind, count in value.items()) or "none"
    if isinstance(value, int) and name.endswith("bytes"):
        return size(value)
    return moment(value) if isinstance(value, datetime) else one_line(value)


def _pending(row: PendingFacts) -> tuple[object, ...]:
    return row.task, f"{row.count:,}", ago(row.due_at), "yes" if row.known else "no", row.waits


def _worker(worker: WorkerFacts) -> tuple[object, ...]:
    queues = f"(queues: {', '.join(worker.order.queues)}) " if worker.order.queues else ""
    return (
        worker.name,
        worker.pid,
        ("silent" if worker.silent else "yes") if worker.alive else "no",
        ago(worker.reported_at),
        "never" if worker.claimed_at is None else ago(worker.claimed_at),
        queues + ", ".join(worker.main_tasks),
    )


_LIMITS = (
    Column("LIMIT", flexible=True),
    Column("RATE"),
    Column("BURST"),
    Column("PAUSED UNTIL"),
    Column("A NEW REQUEST GOES"),
)


@command
def limits(cli: Invocation) -> None:
    """List the rate limits of destinations, any pauses, and when a new request may start."""
    found = cli.read(lambda log: log.list_limits(unused=True))
    if cli.as_json:
        echo(dumps(found))
    elif found:
        echo(table(_LIMITS, [_limit(limit) for limit in found]))
    else:
        echo("no limits: only effects with destination= have a rate limit. A worker stores it when it starts")


def _limit(limit: LimitRecord) -> tuple[object, ...]:
    paused = "" if limit.paused_until is None else moment(limit.paused_until)
    goes = "now" if limit.queue_until is None and limit.paused_until is None else ago(limit.free_at)
    if limit.paused_by is not None:
        paused, goes = f"further notice (paused by {limit.paused_by})", "after 'effectlog resume'"
    elif limit.down_since is not None:
        paused, goes = f"it answers (down since {moment(limit.down_since)})", "only as a probe"
    return limit.name, pace(limit.per_second), limit.burst, paused, goes


@command
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8787, show_default=True, metavar="N", help="TCP port."
)
@click.option("--read-only", is_flag=True, help="Allow viewing only; disable all actions.")
@click.option("--values", is_flag=True, help="Show arguments, results and tracebacks too.")
def ui(cli: Invocation, port: int, read_only: bool, values: bool) -> None:
    """Serve a local dashboard that shows pending decisions, runs and workers. The printed URL works once."""
    try:
        from effectlog.ui.server import serve  # noqa: PLC0415 - an extra
    except ModuleNotFoundError as error:
        raise Failure(str(error)) from error

    def ready(address: str) -> None:
        cli.report({"url": address}, f"open {address}")

    with_log = cli.read if read_only else cli.write
    with_log(lambda log: serve(log, port, read_only=read_only, values=values, ready=ready))
