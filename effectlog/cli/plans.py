"""Prints a plan for many doubts, and records it once ``--apply`` confirms its id."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

import click
from msgspec.structs import asdict

from effectlog._base.printable import counted, one_line, shown
from effectlog._tools.reconcile.plan import Answer, Note, Plan
from effectlog._tools.reconcile.reconcile import Recorded, record
from effectlog.cli.command import Invocation
from effectlog.cli.options import id_value
from effectlog.cli.progress import Progress
from effectlog.errors import ActionRefused

apply_option = click.option(
    "--apply", "plan_id", metavar="ID", callback=id_value, help="Record the decisions of this plan."
)


def show_plan(cli: Invocation, found: Plan, lines: Iterable[str], remark: str) -> None:
    careful = (f"Careful: {one_line(warning)}" for warning in found.warnings)
    step = (
        f"Nothing is recorded yet. To record {counted(len(found.answers), 'answer')}, add: --apply {found.id}"
    )
    end = step if found.answers else "There is nothing to record."
    cli.report(_as_json(found, None), "\n".join([*lines, *careful, end, *filter(None, [remark])]))


def apply_plan(cli: Invocation, found: Plan, plan_id: str, *, by: str, source: str) -> None:
    """Record the plan's answers, and print their counts. Raises ActionRefused if the plan has another id."""
    if found.id != plan_id:
        reason = f"the plan is {found.id} now; review it by running the command without --apply"
        raise ActionRefused(f"nothing was recorded: {reason}", run_id="", reason=reason)
    with Progress("opening the store") as progress:
        counter = partial(progress.show, "recording answers")
        done = cli.write(lambda log: record(log.run_service, found, by=by, source=source, progress=counter))
    text = f"recorded: {done.applied:,} applied, {done.not_applied:,} not applied"
    if done.changed:
        text += f"\nskipped {counted(done.changed, 'doubt')} that had changed meanwhile"
    cli.report(_as_json(found, done), text)


def section(title: str, notes: Iterable[Answer | Note]) -> Iterator[str]:
    lines = [
        f"  {one_line(note.key)} of run {_run(note)}: {one_line(note.because)}{_result(note)}"
        for note in notes
    ]
    if lines:
        yield f"{len(lines):,} {title}:"
        yield from lines


def _run(note: Answer | Note) -> str:
    return f"{note.run_id} (key {shown(note.run_key)})" if note.run_key else note.run_id


def _result(note: Answer | Note) -> str:
    """Format the result that will be recorded, so that the operator can spot a wrong ``--value-column``."""
    return f", and the result is {shown(note.value)}" if isinstance(note, Answer) and note.applied else ""


def entry(note: Answer | Note) -> dict[str, object]:
    return {"run": note.run_id, "effect": note.key, "because": note.because, "run_key": note.run_key}


def _as_json(found: Plan, recorded: Recorded | None) -> dict[str, object]:
    return {
        "plan": found.id if found.answers else None,
        "applied": [entry(answer) | {"result": answer.value} for answer in found.answers if answer.applied],
        "not_applied": [entry(answer) for answer in found.answers if not answer.applied],
        "left": [entry(note) for note in found.left],
        "unknown": [entry(note) for note in found.unknown],
        "warnings": found.warnings,
        "understood": found.understood,
        "recorded": None if recorded is None else asdict(recorded),
    }
