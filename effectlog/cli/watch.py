"""Implements ``--watch``, which refreshes a command's output when the stored data changes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.open_store import open_to_read, run
from effectlog.cli.output import echo, redraw
from effectlog.cli.tables import is_terminal
from effectlog.engine.store_outage import is_unavailable
from effectlog.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from effectlog.log import EffectLog

INTERVAL = 1.0
"""Seconds between polls of the store."""


@dataclass(frozen=True, slots=True)
class View:
    """The output that one poll of the store produces."""

    text: str
    found: object = None
    """The data behind the text. Used to detect changes, because the text also changes as time passes."""
    remark: str = ""
    """A hint for the user, printed on standard error."""
    over: bool = False
    """Whether the data is final, so that watching can stop."""


def watch_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option("--watch", is_flag=True, help="Refresh the output on every change, until Ctrl-C.")(
        command
    )


def show_view(store: str, look: Callable[[EffectLog], Awaitable[View]], *, watch: bool) -> None:
    """Print the view that ``look`` returns. With ``watch``, repeat until the view is final or Ctrl-C."""

    async def show() -> None:
        async with open_to_read(store) as log:
            view = await look(log)
            if watch:
                await _keep_showing(log, look, view)
                return
        echo(view.text)
        if view.remark:
            echo(view.remark, err=True)

    if not watch:
        run(show())
        return
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to stop watching.
        run(show())


async def _keep_showing(log: EffectLog, look: Callable[[EffectLog], Awaitable[View]], view: View) -> None:
    shown: object = ...
    while True:
        if is_terminal():
            redraw(view.text)
        elif view.found != shown:
            echo(view.text)
        shown = view.found
        if view.over:
            return
        await asyncio.sleep(INTERVAL)
        try:
            view = await look(log)
        except StoreError as error:
            if not is_unavailable(error):
                raise
            view = View(f"the store can't be read for now: {error}", str(error))
