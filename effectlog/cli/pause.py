"""The commands ``pause`` and ``resume``, for schedules and destinations."""

from __future__ import annotations

import click

from effectlog._base.printable import one_line
from effectlog.cli.command import Invocation, command, load
from effectlog.cli.options import module_option

_task = click.argument("task", metavar="[TASK]", required=False)
_destination = click.option(
    "--destination", metavar="NAME", help="A destination, as 'effectlog limits' names it."
)
_modules = module_option("Import the effects from MODULE, for a destination that no worker has stored yet.")


@command
@_task
@_destination
@click.option("--by", metavar="WHO", help="With --destination: your name; stored with the pause.")
@_modules
def pause(
    cli: Invocation, task: str | None, destination: str | None, by: str | None, modules: tuple[str, ...]
) -> None:
    """Pause a task's schedule, or all requests to a destination, until it is resumed.

    A paused schedule creates no runs, and existing runs are not affected. A paused destination gets no new
    request or look-up, and its runs wait without using an attempt. Both stay paused across deployments.
    """
    name = _named(task, destination, modules)
    if (by is None) != (destination is None):
        raise click.UsageError("--destination and --by WHO go together; a schedule's pause stores no name")
    if by is None:
        cli.write(lambda log: log.pause(name))
        cli.report({"task": name, "paused": True}, f"the schedule of {one_line(name)} is paused")
    else:
        cli.write(lambda log: log.pause_destination(name, by=by))
        text = f"destination {one_line(name)} is paused; requests in flight finish, and no new one starts"
        cli.report({"destination": name, "paused": True, "paused_by": by}, text)


@command
@_task
@_destination
@_modules
def resume(cli: Invocation, task: str | None, destination: str | None, modules: tuple[str, ...]) -> None:
    """Resume a task's schedule, or the requests to a destination.

    A schedule skips the ticks that it missed. A destination's waiting runs go on at once, also during an
    outage, unless the destination itself has requested a pause.
    """
    name = _named(task, destination, modules)
    if destination is None:
        cli.write(lambda log: log.resume(name))
        cli.report({"task": name, "paused": False}, f"the schedule of {one_line(name)} resumes from now")
    else:
        cli.write(lambda log: log.resume_destination(name))
        cli.report({"destination": name, "paused": False}, f"destination {one_line(name)} is resumed")


def _named(task: str | None, destination: str | None, modules: tuple[str, ...]) -> str:
    """Return the one name that was given, and import the modules."""
    if (task is None) == (destination is None):
        raise click.UsageError("give either a TASK, for its schedule, or --destination NAME")
    for module in modules:
        load(module)
    return task or destination or ""
