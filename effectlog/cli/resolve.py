"""The command ``resolve``, which answers one doubt, or all held doubts that its filters select."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import click

from effectlog._base.model import Applied, NotApplied
from effectlog._base.printable import one_line
from effectlog._core.decorators.registry import declared_effect
from effectlog._core.runs.doubts import DoubtFilter, Kind, compared
from effectlog._core.runs.find import moment_of, unknown_task
from effectlog._core.runs.resolve import decision, effect_of
from effectlog._tools.operator.doubts import like_earlier
from effectlog._tools.reconcile.plan import Plan
from effectlog._tools.reconcile.release import Selection, plan_release
from effectlog.cli.command import Invocation, command, load
from effectlog.cli.doubts import nothing_found
from effectlog.cli.options import json_value, module_option, print_parsed_times, time_option
from effectlog.cli.output import confirm
from effectlog.cli.plans import apply_option, apply_plan, section, show_plan
from effectlog.cli.progress import Progress
from effectlog.cli.run_name import RunName, run_options
from effectlog.log import EffectLog
from effectlog.store.rows import RunRow


@command
@click.argument("run_id", metavar="[RUN", required=False)
@run_options
@click.argument("effect_key", metavar="EFFECT_KEY]", required=False)
@click.option(
    "--applied", metavar="JSON", help="The effect happened, with this result (or @FILE, or - for stdin)."
)
@click.option("--applied-text", metavar="TEXT", help="Like --applied, for a result that is this very text.")
@click.option("--not-applied", is_flag=True, help="The effect did not happen, so it may be sent again.")
@click.option("--new-operation", is_flag=True, help="With --not-applied: send under a new operation id.")
@click.option("--by", required=True, metavar="WHO", help="Your name; stored with the decision.")
@module_option("With --applied: import the effect from MODULE and check the result against its return type.")
@click.option("--evidence", metavar="TEXT", help="Evidence for the decision; stored with it.")
@click.option(
    "--if-requests", type=int, metavar="N", help="Resolve only if the effect still has exactly N requests."
)
@click.option(
    "--destination", metavar="D", help="In place of RUN: all held doubts of this contract or prefix."
)
@click.option("--effect", metavar="E", help="In place of RUN: all held doubts of this effect or suffix.")
@click.option("--since", metavar="WHEN", help="Of those, only requests since this time, such as 12h.")
@click.option("--before", metavar="WHEN", help="Of those, only requests before this time.")
@click.option(
    "--error-contains", metavar="TEXT", help="Of those, only doubts whose last error has this text."
)
@apply_option
def resolve(
    cli: Invocation,
    run: RunName,
    effect_key: str | None,
    applied: str | None,
    applied_text: str | None,
    not_applied: bool,
    new_operation: bool,
    by: str,
    modules: tuple[str, ...],
    evidence: str | None,
    if_requests: int | None,
    plan_id: str | None,
    **filters: str | None,
) -> None:
    """Resolve an effect in doubt. A held run then resumes automatically.

    With --module, this command converts the --applied value to the effect's return type; otherwise the worker
    converts it. In a terminal, you must confirm a value that looks unlike the effect's earlier results. If
    the worker can't convert the value, the effect is in doubt again.

    After an outage, give --not-applied with --destination or --effect, and no RUN. That prints a plan to send
    those held effects again, and --apply ID records it. Do so only if the provider has confirmed that none
    arrived, or if a copy is harmless.
    """
    answer = _answer(applied, applied_text, not_applied=not_applied, new_operation=new_operation)
    if any(value is not None for value in (plan_id, *filters.values())):
        if run.typed or any(one is not None for one in (run.key, effect_key, if_requests)):
            raise click.UsageError("give either filters, or RUN and EFFECT_KEY with their options")
        if answer != NotApplied():
            raise click.UsageError("filters take only the answer --not-applied; give any other to one RUN")
        chosen = _selection(filters | {"task": run.task, "by": by, "apply": plan_id})
        _release(cli, chosen, plan_id, by, evidence)
        return
    if effect_key is None:
        raise click.UsageError(
            "give RUN and EFFECT_KEY, or select many doubts with --destination or --effect"
        )
    for module in modules:
        load(module)

    async def decide(log: EffectLog, if_unlike: Callable[[str], object] = _refuse) -> RunRow:
        service = log.run_service
        whole = await run.id(service)
        if modules and not not_applied and (effect := effect_of(await service.stored(whole), effect_key)):
            declared_effect(effect.name)  # Checking the result requires exactly one declaration.
        decided = decision(await like_earlier(service, whole, effect_key, answer), by, evidence, if_requests)
        await service.resolve(whole, effect_key, decided, look=compared(service, answer, if_unlike))
        return (await service.summary(whole)).row

    try:
        row = cli.write(decide)
    except _UnlikeEarlierError as error:
        confirm(str(error), "Store it all the same?")
        row = cli.write(lambda log: decide(log, if_unlike=lambda _: None))
    whole, state = row.id, row.state
    text = f"{one_line(effect_key)}: {'not applied' if not_applied else 'applied'}; run {whole} is {state}"
    cli.report({"run": whole, "effect": effect_key, "applied": not not_applied, "state": state}, text)
    cli.advise(whole)


def _answer(
    applied: str | None, applied_text: str | None, *, not_applied: bool, new_operation: bool
) -> Applied | NotApplied:
    if (applied is not None) + (applied_text is not None) + not_applied != 1:
        raise click.UsageError(
            "say what happened: either --applied JSON, --applied-text TEXT or --not-applied"
        )
    if applied_text == "":
        raise click.UsageError(
            "--applied-text is empty; if the result really is, give it to --applied as JSON"
        )
    if applied_text is not None:
        applied = json.dumps(applied_text, ensure_ascii=False)
    if new_operation and not not_applied:
        raise click.UsageError("--new-operation requires --not-applied")
    return NotApplied(new_operation) if applied is None else Applied(_applied_value(applied))


class _UnlikeEarlierError(Exception):
    """Raised before anything is stored, if the given result looks unlike the effect's earlier results."""


def _refuse(reason: str) -> None:
    raise _UnlikeEarlierError(reason)


def _applied_value(typed: str) -> Any:
    """Parse the ``--applied`` value, refusing a placeholder that was copied from a suggested command."""
    pasted = "the three dots" if "..." in typed else typed
    if typed in {kind.example for kind in Kind if kind is not Kind.NOTHING}:
        raise click.BadParameter(f"put the real result in the place of {pasted}", param_hint="--applied")
    return json_value(typed, "--applied", instead="--applied-text TEXT or @FILE")


# --- Many doubts --------------------------------------------------------------------------------------------


def _selection(filters: dict[str, str | None]) -> Selection:
    for name, value in filters.items():
        if value is not None and not value.strip():  # It may be an unset shell variable.
            raise click.UsageError(f"--{name.replace('_', '-')} is empty, so nothing was done")
    if not (filters["destination"] or filters["effect"]):
        raise click.UsageError("select the doubts with --destination or --effect; other filters only narrow")
    since, before = (
        moment_of("resolve", name, time_option(filters[name], f"--{name}")) for name in ("since", "before")
    )
    which = DoubtFilter(filters["destination"], filters["effect"])
    return Selection(which, filters["task"], since, before, filters["error_contains"])


def _release(cli: Invocation, chosen: Selection, plan_id: str | None, by: str, evidence: str | None) -> None:
    print_parsed_times(as_json=cli.as_json)

    async def look(log: EffectLog) -> tuple[Plan, str]:
        found = await plan_release(log.run_service, chosen, progress.advance)
        if found.answers or found.left or cli.as_json or plan_id:
            return found, ""
        unknown = chosen.task and await unknown_task(log.run_service, chosen.task)
        return found, one_line(unknown) if unknown else await nothing_found(log)

    with Progress("reading the doubts") as progress:
        found, nothing = cli.read(look)
    if plan_id is not None:
        apply_plan(cli, found, plan_id, by=by, source=evidence or f"plan {plan_id}")
        return
    title = [f"{len(found.answers):,} not applied, to be sent again:"] if found.answers else []
    counts = (f"  {one_line(line)}" for line in found.understood)
    show_plan(cli, found, [*section("left as they are", found.left), *title, *counts], nothing)
