"""The command ``show``: one run with its attempts, effects, doubts and child runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import groupby
from typing import Any

import click
from msgspec import Struct

from effectlog._base.error_info import without_old_advice
from effectlog._base.model import (
    AttemptRecord,
    DoubtRecord,
    EffectRecord,
    EffectState,
    ErrorInfo,
    MarkKind,
    MarkRecord,
    QuestionRecord,
    RunRecord,
    RunState,
)
from effectlog._base.printable import effect_command, moment, one_line, printable, shell_word
from effectlog._core.next_step import NextStep, next_step
from effectlog._core.runs.children import below
from effectlog._core.runs.doubts import doubt_record
from effectlog._core.runs.records import jsonable, run_summary
from effectlog._core.runs.service import RunService
from effectlog._core.runs.situations import situation_of
from effectlog._core.telemetry import is_sampled, trace_id_of
from effectlog._tools.operator.formats import (
    ago,
    effect_state,
    error_text,
    shortened,
    size,
    span,
    totals,
    why_replayed,
)
from effectlog._tools.operator.run_notes import namer, notes_about, status_of, stretches, wait_of
from effectlog._tools.operator.undo_progress import Progress, progress_of
from effectlog._tools.operator.words import explained, value_text, was_held
from effectlog.cli.approvals import question_lines
from effectlog.cli.command import Invocation, View, command, load
from effectlog.cli.doubts import Suggested, doubt_lines, suggested
from effectlog.cli.json_output import dumps
from effectlog.cli.options import module_option, watch_option
from effectlog.cli.output import Column, short_id, table, width
from effectlog.cli.run_name import RunName, run_options
from effectlog.log import EffectLog
from effectlog.store.rows import EffectRow, StoredDoubt, StoredRun


@command
@click.argument("run_id", metavar="RUN")
@run_options
@click.option("--tree", is_flag=True, help="List the run and all its descendants.")
@click.option("--all", "whole", is_flag=True, help="Show every record of a long run.")
@watch_option
@module_option("Import the effects from MODULE, so that suggested commands show the expected result type.")
def show(
    cli: Invocation, run: RunName, tree: bool, whole: bool, watch: bool, modules: tuple[str, ...]
) -> None:
    """Show one run: its attempts, its effects, and each doubt with the commands that resolve it.

    With --watch, the command exits when the run ends.
    """
    for module in modules:
        load(module)

    async def look(log: EffectLog) -> View:
        service = log.run_service
        named = await run.id(service)
        if tree:
            return await _view_tree(service, named, as_json=cli.as_json)
        stored = await service.stored(named)
        record = await service.record_of(stored)
        ended = record.state.ended
        if cli.as_json:
            text = dumps(record)
            return View(text, text, final=ended)
        rows = {row.key: StoredDoubt(stored.row, row) for row in stored.effects}
        open_ones = [rows[effect.key] for effect in record.effects if effect.in_doubt]
        doubts = [doubt_record(doubt, service, stored.attempts) for doubt in open_ones]
        wait = await wait_of(service, record, short_id)
        now = await status_of(service, record, short_id)
        undo = await progress_of(service, stored)
        step = next_step(await situation_of(service, stored))
        if (trace := trace_id_of(stored)) and not is_sampled(stored):
            trace += " (not sampled)"
        joined = [mark.key for mark in record.marks if mark.kind is MarkKind.RESULT]
        related = [*filter(None, [record.parent_id]), *(joined if whole else joined[-2 * _NEWEST :])]
        around = _RunContext(wait, now, trace, step, undo, await namer(service, related, str))
        open_to_answers = [row for row in stored.effects if row.unsettled or row.value_missing]
        effects = [(record.task, row.name) for row in open_to_answers]
        commands = await suggested(log, effects, cli.pasteable_store(), modules)
        text = _described(record, stored, doubts, commands, around, whole=whole)
        return View(text, (stored, wait, undo), final=ended)

    cli.show(look, watch=watch)


_TREE = (Column("RUN"), Column("STATE"), *(Column(title, flexible=True) for title in ("TASK", "KEY", "NOTE")))


async def _view_tree(service: RunService, run_id: str, *, as_json: bool) -> View:
    """Return a view of the run and its descendants, each below its parent. Raises RunNotFound.

    The JSON output is a flat list, in which ``parent_id`` links each run to its parent.
    """
    found = [(0, await service.summary(run_id)), *await below(service, run_id)]
    final = all(run.row.state.ended for _, run in found)
    if as_json:
        text = dumps([run_summary(run) for _, run in found])
        return View(text, text, final=final)
    notes = await notes_about(service, [run for _, run in found], short_id)
    rows = []
    for depth, run in found:
        key = run.idempotency_key or "-"
        rows.append(("· " * depth + short_id(run.row.id), run.row.state, run.row.task, key, notes.about(run)))
    return View(table(_TREE, rows), (found, notes), final=final)


# --- A run as text ------------------------------------------------------------------------------------------

_TRACEBACK_LINES = 20


class _RunContext(Struct, frozen=True):
    wait: str
    """What the run waits for, if it is parked."""
    now: str
    """The reason the run is not executing, or the worker executing it. Empty if neither applies."""
    trace: str | None
    step: NextStep
    undo: Progress | None
    named: Callable[[str], str]
    """Adds the key to the id of its parent, or of a run that it has joined."""


def _described(
    record: RunRecord,
    stored: StoredRun,
    doubts: Sequence[DoubtRecord],
    commands: Suggested,
    around: _RunContext,
    *,
    whole: bool,
) -> str:
    """Format the run as text. Unless ``whole`` is set, long tables show only totals, open and recent rows."""
    parts = ["\n".join(_head(record, around)), *_history(record, around.named, whole=whole)]
    questions = [question for question in record.questions if question.open]
    most = len(doubts) + len(questions) if whole else _NEWEST
    parts += ["\n".join(doubt_lines(doubt, commands, around.step)) for doubt in doubts[:most]]
    parts += ["\n".join(question_lines(question, commands.store)) for question in questions[:most]]
    if (more := max(0, len(doubts) - most) + max(0, len(questions) - most)) > 0:
        parts.append(f"{more:,} more to decide: --all shows all")
    if record.waiting is not None and record.waiting.kind is MarkKind.SIGNAL:
        send = effect_command("send", record.id, record.waiting.key, f"--by YOU{commands.store}", "JSON")
        parts.append(f"your application sends that signal; if it got lost, send it yourself:\n    {send}")
    if record.error is not None and record.error.traceback:
        parts.append("\n".join(_traceback(record.error)))
    if record.dead_letter and not doubts:
        parts += [_supply(record, row, commands) for row in stored.effects if row.value_missing]
    step, undo = around.step, around.undo and around.undo.run_id
    if undo:
        parts.append(f"its undo is a run of its own:\n    effectlog show {undo}{commands.store}")
    if step.need and not (step.verb == "show" and step.arguments[0] in (record.id, undo)):
        parts.append(one_line(step.words) + (f":\n    {step.command(commands.store)}" if step.verb else ""))
    parts += filter(None, [one_line(step.remark_for(commands.store))])
    return "\n\n".join(parts)


def _supply(record: RunRecord, row: EffectRow, commands: Suggested) -> str:
    """Return instructions for supplying an effect's unstorable result, which the task may need."""
    options = f"{commands.applied(row.name)} --by YOU{commands.store}"
    resolve = effect_command("resolve", record.id, row.key, options)
    return f"to supply the result of effect {shell_word(row.key)}, which could not be stored:\n    {resolve}"


def _head(record: RunRecord, around: _RunContext) -> Iterator[str]:
    error = None if was_held(record) else error_text(record.error)
    facts: list[tuple[str, Any]] = [
        ("run", record.id),
        ("task", record.task),
        ("state", record.state + (" (a dead letter)" if record.dead_letter else "")),
        ("args", ", ".join(f"{name}={_value_text(value)}" for name, value in _arguments(record).items())),
        ("result", _value_text(record.result) if record.state == "succeeded" else None),
        ("reason" if record.state is RunState.HELD else "error", error),
        ("undo", around.undo and around.undo.text),
        ("key", record.idempotency_key),
        ("correlation", record.correlation_id),
        ("parent", record.parent_id and around.named(record.parent_id)),
        ("trace", around.trace),
        ("created", f"{moment(record.created_at)} ({ago(record.created_at)})"),
        ("due", f"{moment(record.due_at)} ({ago(record.due_at)})" if record.state == "pending" else None),
        ("now", around.now),
        ("waits for", record.waiting and f"{around.wait} (since {ago(record.waiting.since)})"),
        ("finished", record.finished_at and f"{moment(record.finished_at)} ({ago(record.finished_at)})"),
    ]
    for name, fact in facts:
        if fact:
            yield f"{name:<12}{shortened(one_line(fact), 20 * width())}"


def _arguments(record: RunRecord) -> dict[str, Any]:
    alone = replace(record, attempts=(), effects=(), marks=(), questions=(), result=None)
    found: dict[str, Any] = jsonable(alone)["args"]
    return found


def _traceback(error: ErrorInfo) -> Iterator[str]:
    lines = without_old_advice(error.traceback).rstrip().splitlines()
    if len(lines) > _TRACEBACK_LINES:
        yield f"… {len(lines) - _TRACEBACK_LINES} lines; all of them with --json"
    # A message may hold a customer's text, which must not pass for this command's advice.
    yield from (f"| {printable(line)}".rstrip() for line in lines[-_TRACEBACK_LINES:])


# --- Tables of its history ----------------------------------------------------------------------------------

_NEWEST = 20
"""Number of recent rows shown from a long table. Tables up to twice this length are shown in full."""
_ATTEMPTS = (
    Column("ATTEMPT", right=True),
    Column("OUTCOME"),
    Column("STARTED"),
    Column("TOOK", right=True),
    Column("WORKER", flexible=True, optional=True),
    Column("ERROR", flexible=True),
)
_EFFECTS = (
    Column("EFFECT", flexible=True),
    Column("STATE"),
    Column("REQUESTS", right=True),
    Column("ATTEMPT", right=True),
    Column("FIRST REQUEST"),
    Column("RESULT OR ERROR", flexible=True),
)
_APPROVALS = (
    Column("APPROVAL", flexible=True),
    Column("ANSWER"),
    Column("AT"),
    Column("BY", flexible=True),
    Column("QUESTION AND REASON", flexible=True),
)
_MARKS = (
    Column("MARK", flexible=True),
    Column("KIND"),
    Column("AT"),
    Column("BY", flexible=True),
    Column("VALUE", flexible=True),
)


def _history(record: RunRecord, named: Callable[[str], str], *, whole: bool) -> Iterator[str]:
    """Yield a table for each kind of record in the run, then the decisions and evidence for its effects."""

    def recent[T](rows: Sequence[T], is_open: Callable[[T], bool] = lambda _: False) -> Sequence[T]:
        """Return all rows of a short table. For a long one, return recent open rows, then the newest rows."""
        if whole or len(rows) <= 2 * _NEWEST:
            return rows
        older = list(filter(is_open, rows[:-_NEWEST]))
        return [*older[-_NEWEST:], *rows[-_NEWEST:]]

    attempts = _grouped(record.attempts)
    is_long = not whole and len(attempts) > 2 * _NEWEST  # The newest rows alone would all say the same.
    latest = stretches(record.attempts)[-_NEWEST:] if is_long else attempts
    effects = recent(record.effects, lambda one: one.state is EffectState.STARTED or bool(one.followed_by))
    closed = [question for question in record.questions if not question.open]
    marks = (_mark(mark, named) for mark in recent(record.marks))
    answers = (question.answer or "void" for question in closed)
    for noun, columns, rows, shown, states in (
        ("attempt", _ATTEMPTS, attempts, map(_attempt, latest), map(_outcome, record.attempts)),
        ("effect", _EFFECTS, record.effects, map(_effect, effects), map(effect_state, record.effects)),
        ("mark", _MARKS, record.marks, marks, (mark.kind for mark in record.marks)),
        ("approval", _APPROVALS, closed, map(_approval, recent(closed)), answers),
    ):
        cells = list(shown)
        if len(cells) < len(rows):
            yield f"{totals(noun, states)}. Newest and open rows only; --all shows all:\n{table(columns, cells)}"
        elif cells:
            yield table(columns, cells)
    yield from (block for effect in effects if (block := "\n".join(_notes(effect))))


def _value_text(value: object) -> str:
    text = value_text(jsonable(value))
    if len(text) <= _NEWEST * width():
        return text
    return f"{text[: width() // 2]}… ({size(len(text))}; whole with --json)"


def _grouped(attempts: Iterable[AttemptRecord]) -> list[list[AttemptRecord]]:
    """Group consecutive attempts that were released or parked for the same reason."""
    found: list[list[AttemptRecord]] = []
    for (outcome, error), group in groupby(attempts, lambda attempt: (attempt.outcome, attempt.error)):
        same = list(group)
        together = outcome in ("released", "waited") and (outcome, error) != ("released", None)
        found += [same] if together else [[attempt] for attempt in same]
    return found


def _outcome(attempt: AttemptRecord) -> str:
    return attempt.outcome or "under way"


def _attempt(same: Sequence[AttemptRecord]) -> tuple[object, ...]:
    last = same[-1]
    number, outcome, took = str(last.number), explained(_outcome(last)), ""
    if len(same) > 1:
        number, outcome = f"{same[0].number}-{number}", f"{_outcome(last)} {len(same)} times"
    elif last.ended_at is not None:
        took = span((last.ended_at - last.started_at).total_seconds())
    error = error_text(last.error).removeprefix("WorkerLost: worker lost: ")  # The outcome says so.
    if last.outcome == "waited" and not error:
        error = "none; it paused for a time, a signal or another run"
    return number, outcome, moment(last.started_at), took, last.worker, error


def _effect(effect: EffectRecord) -> tuple[object, ...]:
    outcome = _value_text(effect.result) if effect.state == "completed" else error_text(effect.error)
    started = moment(effect.started_at)
    return effect.key, effect_state(effect), effect.requests, effect.attempt, started, outcome


def _mark(mark: MarkRecord, named: Callable[[str], str]) -> tuple[object, ...]:
    value = moment(mark.value) if isinstance(mark.value, datetime) else _value_text(mark.value)
    shown = "" if mark.kind is MarkKind.OVER else value
    return named(mark.key), explained(mark.kind), moment(mark.at), mark.by, shown


def _approval(question: QuestionRecord) -> tuple[object, ...]:
    answer = question.answer or explained("void")
    text = question.text if question.reason is None else f"{question.text} {question.reason}"
    return question.effect_key, answer, moment(question.answered_at), question.by, text


def _notes(effect: EffectRecord) -> Iterator[str]:
    """Yield why the effect's error is replayed, who has decided it, and its evidence."""
    decided = not effect.in_doubt and (effect.resolved_by or effect.evidence)  # See ``doubt_lines``.
    if decided or effect.followed_by:
        yield one_line(effect.key)
    if effect.followed_by:
        yield f"  {one_line(why_replayed(effect))}"
    if not decided:
        return
    if effect.resolved_by:
        yield f"  decided by  {one_line(effect.resolved_by)}"
    for line in (effect.evidence or "").splitlines():
        yield f"  evidence    {printable(line)}"
