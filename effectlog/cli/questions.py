"""The ``questions`` command, which lists open approval questions across all runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.open_store import open_to_read, run
from effectlog.cli.options import json_option, pasteable_store, store_option
from effectlog.cli.output import echo
from effectlog.cli.question_details import question_lines
from effectlog.printable import shell_word
from effectlog.runs.json_output import dumps

if TYPE_CHECKING:
    from effectlog.model import QuestionRecord


@click.command()
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    metavar="N",
    help="At most N questions.",
)
@click.option("--after", metavar="PLACE", help="Start after this position, to get the next page.")
@json_option
@store_option
@click.pass_context
def questions(ctx: click.Context, limit: int, after: str | None, as_json: bool, store: str) -> None:
    """List open approval questions across all runs, oldest first, with commands to answer them."""

    async def look() -> list[QuestionRecord]:
        async with open_to_read(store) as log:
            return await log.list_questions(limit=limit, after=after)

    found = run(look())
    if as_json:
        echo(dumps(found))
    else:
        option = pasteable_store(ctx, store)
        blocks = ("\n".join(_block(question, option)) for question in found)
        echo("\n\n".join(blocks) or "no open questions")
    if len(found) == limit:
        more = f"add --after {shell_word(found[-1].place)}"
        echo(f"{limit} questions shown; for later ones {more}", err=True)


def _block(question: QuestionRecord, store: str) -> list[str]:
    first, *others = question_lines(question, store)
    return [first, f"  run            {question.run_id}", *others]
