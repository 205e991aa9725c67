"""The ``approve`` command, and the code that it shares with ``reject``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import id_value, json_option, store_option
from effectlog.cli.output import echo
from effectlog.printable import one_line
from effectlog.runs.json_output import dumps
from effectlog.runs.named import run_id_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from effectlog.model import RunState


def answer_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the arguments and options that ``approve`` and ``reject`` share."""
    for option in (
        store_option,
        json_option,
        click.option("--by", required=True, metavar="WHO", help="Your name; stored with the answer."),
        click.option(
            "--question",
            metavar="ID",
            callback=id_value,
            help="Id of the question that you read. Optional if the effect has had only one question.",
        ),
        click.argument("effect_key", metavar="KEY"),
        click.argument("run_id", metavar="RUN"),
    ):
        command = option(command)
    return command


@click.command()
@answer_options
def approve(run_id: str, effect_key: str, **options: Any) -> None:
    """Approve an effect exactly as its question describes it. A held run then resumes automatically."""
    answer("approve", run_id, effect_key, **options)


def answer(verb: str, run_id: str, effect_key: str, *, as_json: bool, store: str, **given: Any) -> None:
    """Record the approval or rejection, and print the run's new state."""

    async def decide() -> tuple[str, RunState]:
        async with open_log(store) as log:
            whole = await run_id_of(log.run_service, run_id)
            return whole, await getattr(log, verb)(whole, effect_key, **given)

    whole, state = run(decide())
    done = {"approve": "approved", "reject": "rejected"}[verb]
    if as_json:
        echo(dumps({"run": whole, "effect": effect_key, "answer": done, "state": state}))
        return
    echo(f"{one_line(effect_key)}: {done}; run {whole} is {state}")
