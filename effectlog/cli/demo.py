"""The ``demo`` command, which kills a worker and counts the requests sent."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.json_output import dumps
from effectlog.cli.options import json_option
from effectlog.cli.output import Failure, echo

if TYPE_CHECKING:
    from effectlog._tools.demo.runner import Outcome


@click.command()
@json_option
def demo(as_json: bool) -> None:
    """Kill a worker right after a charge is accepted, and show whether it is sent twice. Takes seconds."""
    from effectlog._tools.demo.runner import play_all  # noqa: PLC0415 - importing it declares tasks

    outcomes = asyncio.run(play_all(quiet=as_json))
    if as_json:
        echo(dumps([_outcome_json(outcome) for outcome in outcomes]))
    if not all(outcome.as_promised for outcome in outcomes):
        raise Failure("the demo did not produce the expected counts; see the output above")


def _outcome_json(outcome: Outcome) -> dict[str, Any]:
    return {
        "title": outcome.part.title,
        "as_promised": outcome.as_promised,
        "counts": outcome.counts,
        "promised": outcome.part.promised,
        "moments": outcome.moments,
    }
