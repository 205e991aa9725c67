"""The ``cancel`` command, which cancels runs or requests that their owners cancel them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.chosen_runs import apply_to_runs
from effectlog.cli.options import filter_options, json_option, store_option
from effectlog.errors import ActionRefused
from effectlog.model import RunState
from effectlog.printable import counted
from effectlog.runs.tree import cancel_tree

if TYPE_CHECKING:
    from effectlog.log import EffectLog
    from effectlog.runs.filters import RunFilters


@click.command()
@click.argument("run_ids", metavar="[RUN]…", nargs=-1)
@filter_options
@click.option("--tree", is_flag=True, help="Also cancel all descendants of each run.")
@click.option("--force", is_flag=True, help="Cancel immediately, even if a live owner is executing the run.")
@json_option
@store_option
def cancel(
    run_ids: tuple[str, ...], filters: RunFilters, tree: bool, force: bool, as_json: bool, store: str
) -> None:
    """Cancel runs. A running run is stopped by its owner; other runs are cancelled immediately."""
    action = _cancel_tree if tree else _cancel
    apply_to_runs(
        action, "cancelled or cancelling", run_ids, filters, force=force, as_json=as_json, store=store
    )


async def _cancel_tree(log: EffectLog, run_id: str, force: bool) -> str:
    moved = (await cancel_tree(log.run_service, run_id, force=force)).values()
    asked = sum(one.changed and one.state is RunState.RUNNING for one in moved)
    done = sum(one.changed for one in moved) - asked
    told = f"run {run_id} and its descendants: {counted(done, 'run')} cancelled"
    told += f", {counted(asked, 'run')} asked to cancel" if asked else ""
    return told + (f", {len(moved) - done - asked:,} had ended before" if len(moved) > done + asked else "")


async def _cancel(log: EffectLog, run_id: str, force: bool) -> str:
    moved = await log.run_service.cancel(run_id, force=force)
    if not moved.changed:
        reason = f"it had ended before, {moved.state}"
        raise ActionRefused(f"run {run_id} is not cancelled: {reason}", run_id=run_id, reason=reason)
    if moved.state is RunState.RUNNING:
        return (
            f"run {run_id} is asked to cancel; its owner notices at the next effect or heartbeat, and lets "
            "sync code finish. --force cancels the run at once, and leaves a request in flight in doubt"
        )
    return f"run {run_id} is cancelled"
