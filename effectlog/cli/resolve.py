"""The ``resolve`` command, which records the outcome of an effect in doubt."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.arguments import json_value
from effectlog.cli.loading import load
from effectlog.cli.once_more import confirm
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, module_option, pasteable_store, store_option
from effectlog.cli.output import echo
from effectlog.decorators.registry import declared_effect
from effectlog.model import Applied, NotApplied, RunState
from effectlog.printable import one_line
from effectlog.runs.decisions.expected_answers import Kind, compared, like_earlier
from effectlog.runs.decisions.resolve import decision, effect_of
from effectlog.runs.json_output import dumps
from effectlog.runs.named import run_id_of

if TYPE_CHECKING:
    from collections.abc import Callable


@click.command()
@click.argument("run_id", metavar="RUN")
@click.argument("effect_key", metavar="KEY")
@click.option(
    "--applied", metavar="JSON", help="The effect happened, with this result (or @FILE, or - for stdin)."
)
@click.option("--not-applied", is_flag=True, help="The effect did not happen, so it may be sent again.")
@click.option("--new-operation", is_flag=True, help="With --not-applied: send under a new operation id.")
@click.option("--by", required=True, metavar="WHO", help="Your name; stored with the decision.")
@module_option("With --applied: import the effect from MODULE and check the result against its return type.")
@click.option("--evidence", metavar="TEXT", help="Evidence for the decision; stored with it.")
@click.option(
    "--if-requests", type=int, metavar="N", help="Resolve only if the effect still has exactly N requests."
)
@json_option
@store_option
def resolve(
    run_id: str,
    effect_key: str,
    applied: str | None,
    not_applied: bool,
    new_operation: bool,
    by: str,
    modules: tuple[str, ...],
    evidence: str | None,
    if_requests: int | None,
    as_json: bool,
    store: str,
) -> None:
    """Resolve an effect in doubt. A held run then resumes automatically.

    With --module, this command converts the --applied value to the effect's return type; otherwise the worker
    converts it. In a terminal, you must confirm a value that looks unlike the effect's earlier results. If
    the worker can't convert the value, the effect is in doubt again.
    """
    if (applied is None) is not not_applied:
        raise click.UsageError("say what happened: either --applied JSON or --not-applied")
    if new_operation and not not_applied:
        raise click.UsageError("--new-operation requires --not-applied")
    for module in modules:
        load(module)
    answer = NotApplied(new_operation) if applied is None else Applied(_answer(applied))

    async def decide(told: Callable[[str], object]) -> tuple[str, RunState]:
        async with open_log(store) as log:
            whole = await run_id_of(log.run_service, run_id)
            if (
                modules
                and applied is not None
                and (effect := effect_of(await log.run_service.stored(whole), effect_key))
            ):
                declared_effect(effect.name)  # Checking the result requires exactly one declaration.
            decided = decision(
                await like_earlier(log.run_service, whole, effect_key, answer), by, evidence, if_requests
            )
            look = compared(log.run_service, answer, told)
            await log.run_service.resolve(whole, effect_key, decided, look=look)
            return whole, (await log.run_service.summary(whole)).row.state

    try:
        whole, state = run(decide(_refuse))
    except _UnlikeEarlierError as error:
        confirm(str(error), "Store it all the same?")
        whole, state = run(decide(lambda _: None))
    if as_json:
        echo(dumps({"run": whole, "effect": effect_key, "applied": not not_applied, "state": state}))
        return
    told = f"{one_line(effect_key)}: {'not applied' if not_applied else 'applied'}; run {whole} is {state}"
    if state in (RunState.FAILED, RunState.CANCELLED):
        told += (
            ", and resumes after 'effectlog retry "
            f"{whole}{pasteable_store(click.get_current_context(), store)}'"
        )
    echo(told)


class _UnlikeEarlierError(Exception):
    """Raised before anything is stored, if the given result looks unlike the effect's earlier results."""


def _refuse(told: str) -> None:
    raise _UnlikeEarlierError(told)


def _answer(typed: str) -> Any:
    """Parse the ``--applied`` value, refusing a placeholder that was copied from a suggested command."""
    pasted = "the three dots" if "..." in typed else typed
    if typed in {kind.example for kind in Kind if kind is not Kind.NOTHING}:
        raise click.BadParameter(f"put the real result in the place of {pasted}", param_hint="--applied")
    return json_value(typed, "--applied")
