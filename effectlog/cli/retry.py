"""The ``retry`` command, which gives runs another round of attempts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.chosen_runs import apply_to_runs
from effectlog.cli.options import filter_options, json_option, store_option
from effectlog.model import RunState

if TYPE_CHECKING:
    from effectlog.log import EffectLog
    from effectlog.runs.filters import RunFilters


@click.command()
@click.argument("run_ids", metavar="[RUN]…", nargs=-1)
@filter_options
@click.option("--force", is_flag=True, help="Retry even if the run has a live owner, which is fenced out.")
@json_option
@store_option
def retry(run_ids: tuple[str, ...], filters: RunFilters, force: bool, as_json: bool, store: str) -> None:
    """Give failed or cancelled runs another round of attempts. Completed effects are replayed, not resent.

    In a terminal, you must confirm the retry if an on_dead= run has performed effects since the failure, such
    as a refund. The retried run does not take those effects into account.
    """
    apply_to_runs(
        _retry,
        "retried",
        run_ids,
        filters,
        force=force,
        as_json=as_json,
        store=store,
        otherwise=RunState.FAILED,
        careful=True,
    )


async def _retry(log: EffectLog, run_id: str, force: bool) -> str:
    await log.run_service.retry(run_id, force=force)
    return f"run {run_id} is pending again"
