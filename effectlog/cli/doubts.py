"""The ``doubts`` command, which lists the effects in doubt across all runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.doubt_details import counted_doubts, doubt_lines, nothing_found, suggested
from effectlog.cli.loading import load
from effectlog.cli.open_store import open_to_read, run
from effectlog.cli.options import (
    destination_option,
    json_option,
    module_option,
    moment,
    pasteable_modules,
    pasteable_store,
    requested_before_option,
    store_option,
)
from effectlog.cli.output import echo
from effectlog.printable import counted, shell_word
from effectlog.runs.decisions.doubts import count_doubts, doubt_filter
from effectlog.runs.json_output import dumps
from effectlog.validation import MOST

if TYPE_CHECKING:
    from effectlog.cli.doubt_details import Suggested
    from effectlog.model import DoubtRecord


@click.command()
@destination_option
@click.option("--effect", metavar="E", help="Only doubts of this effect (its stored name or a suffix).")
@requested_before_option
@click.option(
    "--limit", type=click.IntRange(1), default=100, show_default=True, metavar="N", help="At most N doubts."
)
@click.option("--after", metavar="PLACE", help="Start after this position, to get the next page.")
@module_option("Import the effects from MODULE, so that suggested commands show the expected result type.")
@json_option
@store_option
@click.pass_context
def doubts(
    ctx: click.Context,
    destination: str | None,
    effect: str | None,
    before: str | None,
    limit: int,
    after: str | None,
    modules: tuple[str, ...],
    as_json: bool,
    store: str,
) -> None:
    """List effects in doubt across all runs, oldest first, with details and commands to resolve them."""
    until = None if before is None else moment(before, "--before")
    for module in modules:
        load(module)
    option = pasteable_store(ctx, store)

    async def look() -> tuple[str, str]:
        async with open_to_read(store) as log:
            found = await log.list_doubts(
                destination=destination, effect=effect, before=until, limit=min(limit + 1, MOST), after=after
            )
            found, later = found[:limit], found[limit:]
            if as_json:
                text = dumps(found)
            elif not found:
                return "", await nothing_found(log)
            else:
                effects = [(doubt.task, doubt.effect.name) for doubt in found]
                commands = await suggested(log, effects, option, pasteable_modules(modules))
                text = "\n\n".join("\n".join(_block(doubt, commands)) for doubt in found)
            if not later:
                return text, ""
            total = await count_doubts(log.run_service, doubt_filter(destination, effect, until))
            shown = f"{limit:,} of {counted(total.total(), 'doubt')} shown ({counted_doubts(total)})"
            return text, f"{shown}; for later ones add --after {shell_word(found[-1].place)}"

    text, more = run(look())
    if text:
        echo(text)
    if more:
        echo(more, err=bool(text))


def _block(doubt: DoubtRecord, commands: Suggested) -> list[str]:
    first, *others = doubt_lines(doubt, commands)
    return [first, f"  run            {doubt.run_id} of {doubt.task}, {doubt.state}", *others]
