"""``reconcile``: answer many doubts by the provider's own export."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import click

from effectlog.cli.doubt_details import nothing_found
from effectlog.cli.environment import Files, Pairs
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import id_value, json_option, store_option, usage_of
from effectlog.cli.output import echo
from effectlog.clock import utc
from effectlog.errors import ActionRefused
from effectlog.inputs.amounts import DECIMAL_MARKS
from effectlog.inputs.text import visible
from effectlog.inputs.times import DATE_ORDERS, read_time_with_offset
from effectlog.printable import counted, moment, one_line, shown
from effectlog.runs.decisions.doubts import doubt_filter
from effectlog.runs.json_output import dumps
from effectlog.runs.reconcile.columns import VALUE_TYPES
from effectlog.runs.reconcile.export_file import cell_text
from effectlog.runs.reconcile.plan import Answer, Match, Wanted, Window
from effectlog.runs.reconcile.reconcile import make_plan, read_journal, record

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from effectlog.runs.reconcile.plan import Note, Plan
    from effectlog.runs.reconcile.reconcile import Journal, Recorded


@click.command()
@click.option(
    "--destination", metavar="D", help="The doubts of this contract: bank/v1/live, or the beginning of it."
)
@click.option("--effect", metavar="E", help="Or those of this effect: its stored name, or the end of it.")
@click.option(
    "--csv",
    "files",
    required=True,
    multiple=True,
    type=Files(),
    metavar="FILE",
    help="The provider's export. Several files are read as one.",
)
@click.option(
    "--encoding", metavar="NAME", help="Of the files, such as cp1250; by default UTF-8, else Windows-1252."
)
@click.option("--id-column", required=True, metavar="C", help="The column that holds our operation ids.")
@click.option("--value-column", metavar="V", help="The column that holds what the effect returns.")
@click.option(
    "--value-type",
    type=click.Choice(list(VALUE_TYPES)),
    help="What the effect returns, where no earlier call shows it.",
)
@click.option(
    "--where",
    type=Pairs(),
    multiple=True,
    metavar="COLUMN=VALUE",
    help="What a line says that is a payment, as status=paid. Several values of one column: any of them.",
)
@click.option("--any-status", is_flag=True, help="Whatever is in the file has happened.")
@click.option(
    "--step",
    type=Pairs(),
    multiple=True,
    metavar="COLUMN=VALUE",
    help="What a line says that is only a step of a payment and doesn't count, as status=authorised.",
)
@click.option(
    "--match",
    type=Pairs(),
    multiple=True,
    metavar="PARAMETER=COLUMN",
    help="The column must hold what the request was called with, as cents=amount or 'cents=amount*100'; 'cents=amount*-100' where money that was sent is negative.",
)
@click.option(
    "--decimal-mark",
    type=click.Choice(DECIMAL_MARKS),
    help="Of amounts such as 5.000, where the file doesn't show it.",
)
@click.option(
    "--date-order",
    type=click.Choice(DATE_ORDERS),
    help="Of dates such as 02/11/2026, where the file doesn't show it.",
)
@click.option(
    "--complete-from", metavar="T", help="The file holds everything from then: 2026-11-02T10:00+01:00."
)
@click.option("--complete-until", metavar="T", help="… until then.")
@click.option(
    "--checked",
    nargs=2,
    multiple=True,
    metavar="T T",
    help="For this time you have compared the file with what the destination itself shows.",
)
@click.option("--by", required=True, metavar="WHO", help="Who decides; stored with each answer.")
@click.option(
    "--apply", "plan_id", metavar="ID", callback=id_value, help="Record the answers of the plan with this id."
)
@json_option
@store_option
def reconcile(
    destination: str | None,
    effect: str | None,
    files: tuple[str, ...],
    encoding: str | None,
    id_column: str,
    value_column: str | None,
    value_type: str | None,
    where: tuple[str, ...],
    any_status: bool,
    step: tuple[str, ...],
    match: tuple[str, ...],
    decimal_mark: str | None,
    date_order: str | None,
    complete_from: str | None,
    complete_until: str | None,
    checked: tuple[tuple[str, str], ...],
    by: str,
    plan_id: str | None,
    as_json: bool,
    store: str,
) -> None:
    """Answer effects in doubt by an export of the destination. Prints a plan; --apply ID records it.

    What one line of the file proves has happened. What is missing from it has not, if the file is complete
    for the time of all its requests, which known payments must show. All else is left to you.
    """
    if (destination is None) is (effect is None):
        raise click.UsageError("name the doubts: either --destination or --effect")
    if any_status is bool(where):
        raise click.UsageError("say which lines are payments: either --where COLUMN=VALUE or --any-status")
    if not by.strip():
        raise click.UsageError("--by is empty; who decides is stored with each answer")
    if value_type and not value_column:
        raise click.UsageError("--value-type goes with --value-column")
    _check_encoding(encoding)
    wanted = Wanted(
        where=_cells(where, "--where"),
        steps=_cells(step, "--step"),
        match=tuple(_match(parameter, text) for parameter, text in _pairs(match, "--match")),
        value_column=value_column or None,
        value_type=value_type,
        notations=tuple(filter(None, (decimal_mark, date_order))),
        window=_window(complete_from, complete_until),
        checked=tuple(_between(since, until, "--checked", "--checked") for since, until in checked),
    )

    async def look() -> tuple[Journal, str]:
        async with open_log(store) as log:
            journal = await read_journal(log.run_service, doubt_filter(destination, effect, None), wanted)
            return journal, "" if as_json or plan_id or journal.doubts else await nothing_found(log)

    async def apply(agreed: Plan) -> Recorded:
        async with open_log(store) as log:
            source = ", ".join(Path(file).name for file in files)
            return await record(log.run_service, agreed, by=by, source=source)

    journal, nothing = run(look())
    # Outside of the event loop, so that Ctrl-C stops the reading of a large file at once.
    found, recorded = make_plan(journal, files, id_column, wanted, encoding), None
    if plan_id is not None:
        _check_id(found, plan_id)
        recorded = run(apply(found))
    if as_json:
        echo(dumps(_as_json(found, recorded)))
    else:
        echo(
            "\n".join(
                [*(_told(found, wanted) if recorded is None else _done(recorded)), *filter(None, [nothing])]
            )
        )


def _check_id(found: Plan, plan_id: str) -> None:
    if found.id != plan_id:
        reason = f"the plan is {found.id} now; look at it again, without --apply"
        raise ActionRefused(f"nothing was recorded: {reason}", run_id="", reason=reason)


def _pairs(given: Iterable[str], option: str) -> Iterator[tuple[str, str]]:
    for pair in given:
        name, equals, value = pair.partition("=")
        if not (name.strip() and equals and value.strip()):
            raise click.BadParameter(f"{pair!r} has no two sides; write NAME=VALUE", param_hint=option)
        yield visible(name), visible(value)


def _cells(given: Iterable[str], option: str) -> dict[str, frozenset[str]]:
    cells: dict[str, frozenset[str]] = {}
    for column, value in _pairs(given, option):
        cells[column] = cells.get(column, frozenset()) | {cell_text(value)}
    return cells


def _match(parameter: str, text: str) -> Match:
    """``amount``, or ``amount*-100`` where the file has negative euros and the request had cents."""
    found = re.fullmatch(r"(.+?) *\* *(([+-]?)10{0,9})", text)
    return Match(parameter, found[1], int(found[2]), bool(found[3])) if found else Match(parameter, text)


def _check_encoding(name: str | None) -> None:
    try:
        "a".encode(name or "utf-8")
    except (LookupError, ValueError):
        raise click.BadParameter(
            f"{name!r} is no encoding; give one such as utf-8, cp1250 or mac-roman", param_hint="--encoding"
        ) from None


def _window(since: str | None, until: str | None) -> Window | None:
    if since is None and until is None:
        return None
    if since is None or until is None:
        raise click.UsageError("--complete-from and --complete-until go together")
    return _between(since, until, "--complete-from", "--complete-until")


def _between(since: str, until: str, first: str, second: str) -> Window:
    window = Window(_moment(since, first), _moment(until, second))
    if window.since >= window.until:
        raise click.UsageError(f"{first}: {since} must be before {until}")
    return window


def _moment(text: str, option: str) -> float:
    """A time with its offset: exports are in the bank's time and servers in another, an hour apart."""
    with usage_of(option):
        return read_time_with_offset(text).timestamp()


# --- output ------------------------------------------------------------------------------------


def _told(found: Plan, wanted: Wanted) -> Iterator[str]:
    said = [("complete", wanted.window)] if wanted.window else []
    for word, time in (*said, *(("checked", time) for time in wanted.checked)):
        yield f"the export counts as {word} from {moment(utc(time.since))} to {moment(utc(time.until))}"
    yield from map(one_line, found.understood)
    happened = [answer for answer in found.answers if answer.applied]
    missing = [answer for answer in found.answers if not answer.applied]
    yield from _section("money that the journal doesn't know of; look into it first", found.unknown)
    yield from _section("applied: it happened, and nothing is sent", happened)
    yield from _section("not applied: it did not happen, and may be sent again", missing)
    yield from _section("left as they are", found.left)
    yield from (f"Careful: {one_line(warning)}" for warning in found.warnings)
    if found.answers:
        yield f"Nothing is recorded yet. To record {counted(len(found.answers), 'answer')}, add: --apply {found.id}"
    else:
        yield "There is nothing to record."


def _section(title: str, notes: Iterable[Answer | Note]) -> Iterator[str]:
    lines = [
        f"  {one_line(note.key)} of run {note.run_id}: {one_line(note.because)}{_result(note)}"
        for note in notes
    ]
    if lines:
        yield f"{len(lines):,} {title}:"
        yield from lines


def _result(note: Answer | Note) -> str:
    """What will be recorded, for whoever has named the wrong column."""
    return f", and the result is {shown(note.value)}" if isinstance(note, Answer) and note.applied else ""


def _done(recorded: Recorded) -> Iterator[str]:
    yield f"recorded: {recorded.applied:,} applied, {recorded.not_applied:,} not applied"
    if recorded.changed:
        yield f"{counted(recorded.changed, 'doubt')} had changed meanwhile, and stayed as they are"


def _as_json(found: Plan, recorded: Recorded | None) -> dict[str, object]:
    def notes(those: Iterable[Answer | Note]) -> list[dict[str, object]]:
        return [{"run": note.run_id, "effect": note.key, "because": note.because} for note in those]

    return {
        "plan": found.id if found.answers else None,
        "applied": [
            noted | {"result": answer.value}
            for answer in found.answers
            if answer.applied
            for noted in notes([answer])
        ],
        "not_applied": notes(answer for answer in found.answers if not answer.applied),
        "left": notes(found.left),
        "unknown": notes(found.unknown),
        "warnings": found.warnings,
        "understood": found.understood,
        "recorded": None
        if recorded is None
        else {
            "applied": recorded.applied,
            "not_applied": recorded.not_applied,
            "changed": recorded.changed,
        },
    }
