"""The ``show`` command, which prints a run's details, attempts, effects and pending decisions."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from effectlog.cli.doubt_details import doubt_lines, suggested
from effectlog.cli.history import NEWEST, history, value_text
from effectlog.cli.loading import load
from effectlog.cli.options import json_option, module_option, pasteable_modules, pasteable_store, store_option
from effectlog.cli.question_details import question_lines
from effectlog.cli.tables import short_id, width
from effectlog.cli.tree import view_tree
from effectlog.cli.watch import View, show_view, watch_option
from effectlog.doctor.notes import notes_about
from effectlog.error_info import type_name
from effectlog.errors import EffectRejected
from effectlog.model import MarkKind, RunState
from effectlog.printable import (
    ago,
    awaited,
    effect_command,
    moment,
    one_line,
    printable,
    shell_word,
    shortened,
)
from effectlog.runs.aftermath import aftermath_of
from effectlog.runs.decisions.doubts import doubt_record
from effectlog.runs.json_output import dumps, jsonable
from effectlog.runs.named import run_id_of
from effectlog.runs.run import failed_runs
from effectlog.store.rings import ring_of
from effectlog.store.rows import StoredDoubt
from effectlog.telemetry import trace_id_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from effectlog.cli.doubt_details import Suggested
    from effectlog.log import EffectLog
    from effectlog.model import DoubtRecord, ErrorInfo, RunRecord
    from effectlog.runs.service import RunService
    from effectlog.store.rows import EffectRow, StoredRun

_TRACEBACK_LINES = 20


class RunContext(Struct, frozen=True):
    """Information about a run that is not part of its record."""

    held: Mapping[str, Sequence[str]]
    """The held runs that this run awaits, each mapped to its effects in doubt."""
    now: str
    """The reason the run is not executing, or the worker executing it. Empty if neither applies."""
    trace: str | None
    aftermath: str | None
    """A description of the effects that ``on_dead=`` runs have performed since this run failed."""


def described(
    record: RunRecord,
    stored: StoredRun,
    doubts: Sequence[DoubtRecord],
    commands: Suggested,
    around: RunContext,
    *,
    whole: bool,
) -> str:
    """Format the run as text. Unless ``whole`` is set, long tables show only totals, open and recent rows."""
    parts = ["\n".join(_head(record, around)), *history(record, whole=whole)]
    questions = [question for question in record.questions if question.open]
    most = len(doubts) + len(questions) if whole else NEWEST
    parts += ["\n".join(doubt_lines(doubt, commands)) for doubt in doubts[:most]]
    parts += ["\n".join(question_lines(question, commands.store)) for question in questions[:most]]
    if (more := max(0, len(doubts) - most) + max(0, len(questions) - most)) > 0:
        parts.append(f"{more:,} more to decide: --all shows all")
    if record.waiting is not None and record.waiting.kind is MarkKind.SIGNAL:
        parts.append(_send(record.id, record.waiting.key, commands.store))
    if record.error is not None and record.error.traceback:
        parts.append("\n".join(_traceback(record.error)))
    if around.aftermath is not None:
        parts.append(f"before you retry: {one_line(around.aftermath)}")
    if record.dead_letter and not doubts:
        parts += [_supply(record, row, commands) for row in stored.effects if row.value_missing]
        parts.append(_another_round(record, commands.store))
    return "\n\n".join(parts)


def _send(run_id: str, key: str, store: str) -> str:
    """Return instructions for sending the signal manually."""
    command = effect_command("send", run_id, key, f"--by YOU{store}", "JSON")
    return f"your application sends that signal; if it got lost, send it yourself:\n    {command}"


def _another_round(record: RunRecord, store: str) -> str:
    """Return retry instructions. Failed awaited runs come first, or this run would see them fail again."""
    ended_with = failed_runs(record.error)
    if any(
        (mark.kind, mark.key) == (MarkKind.RESULT, run_id) for mark in record.marks for run_id in ended_with
    ):
        return (
            f"this run has acted on the failure of run {ended_with[0]}, so every attempt of it sees that "
            "failure again;\nmake a new run, with another key, for what is left to do"
        )
    if (final := _permanent_failure(record)) is not None:
        return f"{final}, and every attempt sees that again;\nmake a new run, with another key, for what is left to do"
    first = ", starting with the runs that it waited for" if ended_with else ""
    runs = " ".join(map(shell_word, (*reversed(ended_with), record.id)))
    return f"for another round of attempts{first}:\n    effectlog retry {runs}{store}"


def _permanent_failure(record: RunRecord) -> str | None:
    """Describe the permanent effect failure or rejection that ended the run; None if a retry could help."""
    told = record.error and (record.error.type, record.error.message)
    for effect in record.effects:
        if effect.final and effect.error is not None and (effect.error.type, effect.error.message) == told:
            return f"effect {shell_word(effect.key)} has failed permanently"
    if record.error is not None and record.error.type == type_name(EffectRejected):
        return "an effect of this run was not approved"
    return None


def _supply(record: RunRecord, row: EffectRow, commands: Suggested) -> str:
    """Return instructions for supplying an effect's unstorable result. Every attempt fails until then."""
    command = effect_command(
        "resolve", record.id, row.key, f"{commands.applied(row.name)} --by YOU{commands.store}"
    )
    return f"to supply the result of effect {shell_word(row.key)}, which could not be stored:\n    {command}"


def _head(record: RunRecord, around: RunContext) -> Iterator[str]:
    facts: list[tuple[str, Any]] = [
        ("run", record.id),
        ("task", record.task),
        ("state", record.state + (" (a dead letter)" if record.dead_letter else "")),
        ("args", ", ".join(f"{name}={value_text(value)}" for name, value in _arguments(record).items())),
        ("result", value_text(record.result) if record.state == "succeeded" else None),
        ("error", record.error and f"{record.error.type}: {record.error.message}"),
        ("key", record.idempotency_key),
        ("correlation", record.correlation_id),
        ("parent", record.parent_id),
        ("trace", around.trace),
        ("created", f"{moment(record.created_at)} ({ago(record.created_at)})"),
        ("due", f"{moment(record.due_at)} ({ago(record.due_at)})" if record.state == "pending" else None),
        ("now", around.now),
        (
            "waits for",
            record.waiting
            and f"{awaited(record.waiting, around.held, short_id)} (since {ago(record.waiting.since)})",
        ),
        ("finished", record.finished_at and f"{moment(record.finished_at)} ({ago(record.finished_at)})"),
    ]
    for name, fact in facts:
        if fact:
            yield f"{name:<12}{shortened(one_line(fact), 20 * width())}"


def _arguments(record: RunRecord) -> dict[str, Any]:
    alone = replace(record, attempts=(), effects=(), marks=(), questions=(), result=None)
    found: dict[str, Any] = jsonable(alone)["args"]
    return found


async def _now(log: RunService, run_id: str, record: RunRecord) -> str:
    """Describe why the run is not executing, or else its worker and the effects that wait in that worker."""
    if record.waiting is not None:
        ring = await log.engine.read(ring_of(log.engine.store, run_id, record.waiting.run_ids))
        return f"deadlocked: run {', '.join(map(short_id, ring))} waits for this one" if ring else ""
    if record.state not in (RunState.PENDING, RunState.RUNNING):
        return ""
    summary = await log.summary(run_id)
    notes = await notes_about(log, [summary], short_id)
    if summary.row.state is RunState.PENDING:
        return notes.why_not_begun(summary)
    if run_id in notes.gone:
        return notes.about(summary)
    resting = [question.effect_key for question in record.questions if question.open]
    resting += [effect.key for effect in record.effects if effect.in_doubt]
    return notes.at_work(summary, resting)


def _traceback(error: ErrorInfo) -> Iterator[str]:
    lines = error.traceback.rstrip().splitlines()
    if len(lines) > _TRACEBACK_LINES:
        yield f"… {len(lines) - _TRACEBACK_LINES} lines; all of them with --json"
    yield from (printable(line) for line in lines[-_TRACEBACK_LINES:])


@click.command()
@click.argument("run_id", metavar="RUN")
@click.option("--tree", is_flag=True, help="List the run and all its descendants.")
@click.option("--all", "whole", is_flag=True, help="Show every record of a long run.")
@watch_option
@module_option("Import the effects from MODULE, so that suggested commands show the expected result type.")
@json_option
@store_option
@click.pass_context
def show(
    ctx: click.Context,
    run_id: str,
    tree: bool,
    whole: bool,
    watch: bool,
    modules: tuple[str, ...],
    as_json: bool,
    store: str,
) -> None:
    """Show one run: its attempts, its effects, and each doubt with the commands that resolve it.

    With --watch, the command exits when the run ends.
    """
    for module in modules:
        load(module)

    async def look(log: EffectLog) -> View:
        service = log.run_service
        named = await run_id_of(service, run_id)
        if tree:
            return await view_tree(service, named, as_json=as_json)
        stored = await service.stored(named)
        record = await service.record_of(stored)
        ended = record.state.ended
        if as_json:
            text = dumps(record)
            return View(text, text, over=ended)
        rows = {row.key: StoredDoubt(stored.row, row) for row in stored.effects}
        open_ones = [rows[effect.key] for effect in record.effects if effect.in_doubt]
        doubts = [doubt_record(doubt, service) for doubt in open_ones]
        held = await service.held_among(stored.awaited)
        failed = [named, *failed_runs(record.error)] if record.dead_letter else []
        now = await _now(service, named, record)
        around = RunContext(held, now, trace_id_of(stored), await aftermath_of(service, failed))
        open_to_answers = [row for row in stored.effects if row.unsettled or row.value_missing]
        effects = [(record.task, row.name) for row in open_to_answers]
        commands = await suggested(log, effects, pasteable_store(ctx, store), pasteable_modules(modules))
        text = described(record, stored, doubts, commands, around, whole=whole)
        return View(text, (stored, held), over=ended)

    show_view(store, look, watch=watch)
