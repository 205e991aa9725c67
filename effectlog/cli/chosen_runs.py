"""Applies ``retry`` or ``cancel`` to runs that are selected by id or by filter."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import click

from effectlog.cli.failure import Failure
from effectlog.cli.once_more import confirm
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import print_parsed_times
from effectlog.cli.output import echo
from effectlog.errors import EffectLogError
from effectlog.model import RunState
from effectlog.printable import ago, counted, one_line, shell_word
from effectlog.runs.aftermath import aftermath_among, aftermath_of
from effectlog.runs.filters import run_filter
from effectlog.runs.json_output import dumps
from effectlog.runs.named import check_key, run_id_of, unknown_task
from effectlog.runs.schedules import list_schedules

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from effectlog.log import EffectLog
    from effectlog.runs.filters import RunFilters
    from effectlog.runs.service import RunService
    from effectlog.store.protocol import RunFilter

    Action = Callable[[EffectLog, str, bool], Awaitable[str]]


@dataclass(slots=True)
class Told:
    """Reports each run's outcome, either as text immediately or as JSON at the end."""

    as_json: bool
    done: list[str] = field(default_factory=list)
    refused: dict[str, str] = field(default_factory=dict)

    def did(self, run_id: str, line: str) -> None:
        self.done.append(run_id)
        if not self.as_json:
            echo(line)

    def end(self, summary: str | None = None) -> None:
        if self.as_json:
            echo(dumps({"done": self.done, "refused": self.refused}))
        elif summary is not None:
            echo(summary)


def apply_to_runs(
    action: Action,
    done: str,
    run_ids: tuple[str, ...],
    filters: RunFilters,
    *,
    force: bool,
    as_json: bool,
    store: str,
    otherwise: RunState | None = None,
    careful: bool = False,
) -> None:
    """Apply the action to the named runs, or to the runs that match the filters.

    ``otherwise`` is the default state filter. With ``careful``, ask for confirmation if an ``on_dead=`` run
    has performed effects since a selected run failed.
    """
    given = any(value is not None for value in filters.values())
    if bool(run_ids) == given:
        raise click.UsageError("give either run ids or a filter such as --state")
    print_parsed_times(as_json=as_json)
    told = Told(as_json)
    wanted: RunFilters = {**filters, "state": filters["state"] or otherwise}
    if careful and (since := run(_aftermath(run_ids, wanted, done, store))) is not None:
        confirm(since, "Retry all the same?")
    if not given:
        run(_to_named(action, run_ids, told, force=force, store=store))
        return
    run(_to_chosen(action, done, wanted, told, force=force, store=store))


async def _aftermath(run_ids: tuple[str, ...], wanted: RunFilters, command: str, store: str) -> str | None:
    """Describe the effects that ``on_dead=`` runs have performed since the selected runs failed."""
    async with open_log(store) as log:
        service, named = log.run_service, []
        if not run_ids:
            return await aftermath_among(service, await typed_filter(service, command, wanted))
        for typed in run_ids:
            with suppress(EffectLogError):  # The retry itself reports this error later.
                named.append(await run_id_of(service, typed))
        return await aftermath_of(service, named)


async def typed_filter(
    log: RunService, command: str, filters: RunFilters, *, before: str | None = None, limit: int = 0
) -> RunFilter:
    """Build a run filter from the options, expanding abbreviated run ids (a prefix or a suffix)."""
    parent = filters.get("parent_id")
    if parent is not None:
        filters = {**filters, "parent_id": await run_id_of(log, parent)}
    before = None if before is None else await run_id_of(log, before)
    chosen = run_filter(command, filters, before=before, limit=limit)
    await check_key(log, chosen.idempotency_key)
    return chosen


async def explain_no_runs(log: RunService, chosen: RunFilter) -> None:
    """Explain an empty result on standard error: an unknown task, or a schedule that is paused or not due."""
    if chosen.task is None:
        return
    schedules = [schedule for schedule in await list_schedules(log) if schedule.task == chosen.task]
    if not schedules and (unknown := await unknown_task(log, chosen.task)) is not None:
        echo(f"effectlog: {one_line(unknown)}", err=True)
    for schedule in schedules if chosen.state in (None, RunState.PENDING) else ():
        does = f"makes the next run {ago(schedule.next_at)}"
        if schedule.paused:
            does = f"is paused: 'effectlog resume {shell_word(schedule.task)}' resumes it"
        echo(f"effectlog: the schedule of {one_line(schedule.task)} {does}", err=True)


async def _to_named(action: Action, run_ids: tuple[str, ...], told: Told, *, force: bool, store: str) -> None:
    """Apply the action to every named run, then raise a single Failure that lists any refusals."""
    async with open_log(store) as log:
        for typed in dict.fromkeys(run_ids):
            try:
                run_id = await run_id_of(log.run_service, typed)
                told.did(run_id, await action(log, run_id, force))
            except EffectLogError as error:
                told.refused[typed] = str(error)
    told.end()
    if told.refused:
        raise Failure("; ".join(told.refused.values()))


async def _to_chosen(
    action: Action, done: str, filters: RunFilters, told: Told, *, force: bool, store: str
) -> None:
    """Apply the action to every matching run, skipping runs whose state or live owner prevents it."""
    async with open_log(store) as log:

        async def act(run_id: str) -> None:
            told.did(run_id, await action(log, run_id, force))

        chosen = await typed_filter(log.run_service, done, filters)
        changed, told.refused = await log.run_service.each(chosen, act)
        if not changed and not told.refused:
            await explain_no_runs(log.run_service, chosen)
    for reason in () if told.as_json else told.refused.values():
        echo(f"skipped: {one_line(reason)}")
    skipped = f", {len(told.refused):,} skipped" if told.refused else ""
    told.end(f"{counted(len(changed), 'run')} {done}{skipped}")
