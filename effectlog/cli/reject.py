"""The ``reject`` command, which rejects an effect that is awaiting approval."""

from __future__ import annotations

from typing import Any

import click

from effectlog.cli.approve import answer, answer_options


@click.command()
@click.option("--reason", metavar="TEXT", help="The reason for rejecting; stored and passed to the run.")
@answer_options
def reject(run_id: str, effect_key: str, **options: Any) -> None:
    """Reject an effect permanently. No request is sent, and the run receives your name and reason."""
    answer("reject", run_id, effect_key, **options)
