"""``worker``: execute runs until told to stop."""

from __future__ import annotations

import os
import signal
from functools import partial
from typing import Any

import click

from effectlog.cli.loading import load
from effectlog.cli.logs import announce, log_options, set_up, warnings_kept
from effectlog.cli.open_store import run
from effectlog.cli.options import Seconds, duration, json_option, store_option
from effectlog.cli.output import echo
from effectlog.cli.reachable_store import open_once_reachable
from effectlog.cli.served_log import served_log
from effectlog.decorators.registry import registered
from effectlog.errors import ConfigurationError
from effectlog.inputs.times import in_words, minutes_or_months
from effectlog.runs.json_output import dumps
from effectlog.store.store_from_url import check_store_name
from effectlog.user_warnings import warn


@click.command()
@click.argument("modules", metavar="MODULE…", nargs=-1, required=True)
@click.option(
    "--concurrency",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    metavar="N",
    help="Runs at a time.",
)
@click.option(
    "--lease",
    type=Seconds(0, min_open=True),
    default=30.0,
    show_default=True,
    metavar="S",
    help="Seconds, or such as 2m, for which a run is owned without a sign of life.",
)
@click.option(
    "--drain",
    type=Seconds(0),
    metavar="S",
    help="Seconds, or such as 2m, that runs get to finish after the first signal; by default as long as they take.",
)
@click.option(
    "--name", metavar="NAME", help="The worker's name in records; by default host, process and a suffix."
)
@click.option("--retention", metavar="D", help="Purge what ended longer ago, such as 30d.")
@click.option(
    "--log",
    metavar="MODULE:LOG",
    help="Serve the log that your application builds there, as it built it, instead of --store and --lease.",
)
@click.option(
    "--health",
    metavar="HOST:PORT",
    help="Answer to /live, /ready and /metrics there, such as 127.0.0.1:8081.",
)
@log_options
@json_option
@partial(store_option, required=False)
@click.pass_context
def worker(
    ctx: click.Context,
    /,
    modules: tuple[str, ...],
    concurrency: int,
    drain: float | None,
    name: str | None,
    retention: str | None,
    health: str | None,
    as_json: bool,
    store: str | None,
    **_: Any,
) -> None:
    """Execute runs of the tasks that the MODULEs declare.

    The first SIGTERM or SIGINT drains: nothing more is claimed, what runs is finished. After --drain no
    effect begins, and what is left is released for other workers to go on with, once its requests have
    returned. The second signal releases at once, and leaves requests under way in doubt.

    While the store can't be reached, a worker that starts waits for it.
    """
    kept = None if retention is None else duration(retention, "--retention")
    odd_name = check_store_name(store) if store else None
    with warnings_kept():
        log = served_log(ctx)
        for module in modules:
            load(module)
    set_up()
    if odd_name:
        warn(odd_name)
    if retention is not None and (ambiguity := minutes_or_months(retention)):
        warn(f"this worker purges nothing: --retention {ambiguity}")
        kept = None
    tasks = sorted({spec.name for spec in registered().values()})
    if not tasks:
        raise ConfigurationError(f"{' and '.join(modules)}: no task is declared there; use @durable_task")

    async def serve() -> None:
        await open_once_reachable(log, health)
        try:
            serving = log.worker(concurrency=concurrency, name=name, retention=kept)
            where = log.run_service.engine.store.name
            line = f"effectlog: worker {serving.name} serves {where}: {', '.join(tasks)}"
            if kept is not None:
                line += f"; it purges runs {in_words(kept)} after their end"

            def ready() -> None:
                announce(line)
                if as_json:
                    echo(dumps({"worker": serving.name, "store": where, "tasks": tasks}))

            await serving.serve(drain=drain, health=health, ready=ready)
        finally:
            await log.close()
        # All is closed, but Python waits for threads that a task has left behind.
        _on_signals(lambda *_: os._exit(0))

    run(serve())
    # The process ends, and whoever asks it to has what they want.
    _on_signals(signal.SIG_IGN)


def _on_signals(handler: Any) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, handler)
