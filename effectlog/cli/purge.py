"""The ``purge`` command, which deletes runs that ended long ago."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.failure import Failure
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import duration, json_option, store_option
from effectlog.cli.output import echo, progress
from effectlog.inputs.times import in_words, minutes_or_months
from effectlog.model import RunState
from effectlog.printable import counted
from effectlog.runs.json_output import dumps
from effectlog.store.protocol import RunFilter

if TYPE_CHECKING:
    from datetime import timedelta

    from effectlog.runs.service import RunService

_ENDED = tuple(state for state in RunState if state.ended)
_COUNTED = 10_000


@click.command()
@click.option("--older-than", required=True, metavar="D", help="Time since the run ended: 30d, 12h, 45min.")
@click.option(
    "--state", type=click.Choice([s.value for s in _ENDED]), metavar="S", help="Only runs in this state."
)
@click.option("--yes", is_flag=True, help="Confirm that an age such as 6m means minutes, not months.")
@json_option
@store_option
def purge(older_than: str, state: str | None, yes: bool, as_json: bool, store: str) -> None:
    """Delete runs that ended long ago, with all their records. Runs with an effect in doubt are kept.

    Journals and idempotency keys are deleted too, so enqueuing a purged run again repeats its payments.
    """
    age = duration(older_than, "--older-than")
    states = _ENDED if state is None else (RunState(state),)

    async def remove() -> int:
        async with open_log(store) as log:
            if not yes and (ambiguity := minutes_or_months(older_than)):
                loss = await _loss(log.run_service, age, states)
                raise Failure(
                    f"nothing was purged: --older-than {ambiguity}. It would forget {loss}, so the same work "
                    "could be done and paid again. Add --yes to purge anyway"
                )
            if not as_json:
                echo(f"purging runs that ended more than {in_words(age)} ago", err=True)
            return await log.run_service.purge(age, states, _progress())

    count = run(remove())
    echo(dumps({"purged": count}) if as_json else f"{counted(count, 'run')} purged")


async def _loss(log: RunService, age: timedelta, states: tuple[RunState, ...]) -> str:
    """Describe the most that a purge would delete. The real purge also keeps runs that other runs need."""
    until = log.engine.store.clock.wall() - age.total_seconds()
    pages = [await log.find(RunFilter(state, until=until, limit=_COUNTED)) for state in states]
    runs = [
        one for page in pages for one in page if (one.row.finished_at or 0) <= until and not one.unsettled
    ]
    keys = counted(sum(one.idempotency_key is not None for one in runs), "idempotency key")
    effects = counted(sum(one.completed for one in runs), "completed effect")
    bound = "more than" if _COUNTED in map(len, pages) else "up to"
    return f"{bound} {counted(len(runs), 'run')} with {keys} and {effects}"


def _progress() -> Any:
    """Return a callback that shows the running count, or None if standard error is not a terminal."""
    if not sys.stderr.isatty():
        return None
    return lambda count: progress(f"{counted(count, 'run')} so far")
