"""The ``runs`` command, which lists stored runs."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import click

from effectlog.cli.chosen_runs import explain_no_runs, typed_filter
from effectlog.cli.open_store import open_to_read, run
from effectlog.cli.options import filter_options, json_option, store_option
from effectlog.cli.output import echo
from effectlog.cli.tables import Column, short_id, table
from effectlog.cli.watch import View, show_view, watch_option
from effectlog.doctor.notes import Notes, notes_about
from effectlog.errors import RunNotFound
from effectlog.printable import shell_word, span
from effectlog.runs.json_output import dumps, dumps_each
from effectlog.runs.listed_runs import listed_runs
from effectlog.runs.records import run_summary

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.log import EffectLog
    from effectlog.model import RunRecord
    from effectlog.runs.filters import RunFilters
    from effectlog.store.rows import StoredSummary

_SECOND = timedelta(seconds=1)
_COLUMNS = (
    Column("RUN"),
    Column("STATE"),
    Column("TASK", flexible=True),
    Column("AGE", right=True),
    Column("ATT", right=True),
    Column("REQ", right=True),
    Column("DONE", right=True),
    Column("NOTE", flexible=True),
)


@click.command()
@filter_options
@click.option(
    "--limit", type=click.IntRange(1), default=100, show_default=True, metavar="N", help="At most N runs."
)
@click.option("--before", metavar="RUN", help="Only runs created before this run, to get the next page.")
@watch_option
@json_option
@store_option
def runs(filters: RunFilters, limit: int, before: str | None, watch: bool, as_json: bool, store: str) -> None:
    """List runs, newest first, with their numbers of attempts, requests and completed effects.

    --json prints each run's full record. Combined with --watch, it omits values and history.
    """
    if as_json and not watch:
        run(_print_whole(filters, limit, before, store))
        return

    async def look(log: EffectLog) -> View:
        service = log.run_service
        chosen = await typed_filter(service, "runs", filters, before=before, limit=limit)
        found = await service.find(chosen)
        if not found:
            await explain_no_runs(service, chosen)
        if as_json:
            text = dumps([run_summary(listed) for listed in found])
            return View(text, text)
        notes = await notes_about(service, found, short_id)
        rows = [_row(listed, notes) for listed in found]
        return View(
            table(_COLUMNS, rows) if rows else "no runs",
            (found, notes),
            remark=_next_page(limit, found[-1].row.id) if len(found) == limit else "",
        )

    show_view(store, look, watch=watch)


async def _print_whole(filters: RunFilters, limit: int, before: str | None, store: str) -> None:
    async with open_to_read(store) as log:
        chosen = await typed_filter(log.run_service, "runs", filters, before=before, limit=limit)
        found = await listed_runs(log.run_service, chosen)
        if not found:
            await explain_no_runs(log.run_service, chosen)
        more = _next_page(limit, found[-1].id) if len(found) == limit else ""
        try:
            for piece in dumps_each(_one_by_one(found)):
                echo(piece, nl=False)
            echo("")
            if more:
                echo(more, err=True)
        except BrokenPipeError:
            # Not an error: 'grep -q' closes the pipe on a match, and a script with pipefail must not fail.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes again at exit.


def _next_page(shown: int, last: str) -> str:
    return f"{shown} runs shown; for older ones add --before {shell_word(last)}"


def _one_by_one(runs: list[RunRecord]) -> Iterator[RunRecord]:
    """Yield the runs that still exist, freeing each run's memory before loading the next."""
    runs.reverse()
    while runs:
        with suppress(RunNotFound):
            yield copy(runs.pop())  # Copying a record loads all its values.


def _row(listed: StoredSummary, notes: Notes) -> tuple[object, ...]:
    summary = run_summary(listed)
    return (
        short_id(summary.id),
        summary.state,
        summary.task,
        span(max(0, (datetime.now(UTC) - summary.created_at) // _SECOND)),  # A clock may have been set back.
        listed.attempts,
        listed.requests,
        listed.completed,
        notes.about(listed),
    )
