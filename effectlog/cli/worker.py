"""The ``worker`` command, which executes runs until it receives a stop signal."""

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
    help="Maximum number of runs to execute at a time.",
)
@click.option(
    "--lease",
    type=Seconds(0, min_open=True),
    default=30.0,
    show_default=True,
    metavar="S",
    help="How long the worker owns a run without a heartbeat: seconds, or a duration such as 2m.",
)
@click.option(
    "--drain",
    type=Seconds(0),
    metavar="S",
    help="Time that runs get to finish after the first signal, such as 90 (seconds) or 2m. Default: no "
    "limit.",
)
@click.option(
    "--name", metavar="NAME", help="The worker's name in records. Default: host, process id and a suffix."
)
@click.option("--retention", metavar="D", help="Purge runs that ended longer ago than this, such as 30d.")
@click.option(
    "--log",
    metavar="MODULE:LOG",
    help="Use your application's EffectLog object and its settings instead of --store and --lease.",
)
@click.option(
    "--health",
    metavar="HOST:PORT",
    help="Serve /live, /ready and /metrics at this address, such as 127.0.0.1:8081.",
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

    On the first SIGTERM or SIGINT, the worker stops claiming runs and finishes its current ones. After the
    --drain time, it starts no new effects and releases each run to other workers once the run's requests have
    returned. A second signal releases all runs immediately, leaving in-flight requests in doubt.

    If the store is unreachable at startup, the worker waits for it.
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
        # The log is closed, but Python would still wait for threads that a task left running.
        _on_signals(lambda *_: os._exit(0))

    run(serve())
    # The process is already exiting, so further stop signals can be ignored.
    _on_signals(signal.SIG_IGN)


def _on_signals(handler: Any) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, handler)
