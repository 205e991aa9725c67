"""Lets a command name its run by id, or by ``--key`` and ``--task``."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import wraps
from typing import Any

import click

from effectlog._base.printable import one_line, shell_word, shown
from effectlog._core.runs.find import run_filter, unknown_task
from effectlog._core.runs.purged import kept_keys
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.run_search import check_key, matches_of, run_id_of
from effectlog.cli.output import Failure, echo
from effectlog.store.from_url import store_flag

_LISTED = 20
_SIMILAR = 10
_SELECTORS = (
    *("--key", "--task", "--correlation", "--parent", "--state", "--error", "--message", "--since"),
    *("--until", "--before", "--older-than", "--destination", "--effect", "--question", "--if-requests"),
    *("--apply", "--complete-from", "--complete-until", "--error-contains"),
)
_READ_ONLY = ("runs", "show", "doubts", "doctor")


class KeyedCommand(click.Command):
    """A command whose first argument, RUN, is left out if ``--key`` names the run.

    If it changes the store, it refuses two values of a selector, of which Click would take the last.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if self.name not in _READ_ONLY and not ctx.resilient_parsing:
            self._refuse_two_values(ctx, args)
        given, extra, _ = self.make_parser(ctx).parse_args(["", *args])
        if "run_key" in given and "run_id" in given:
            if extra and not ctx.resilient_parsing:
                ctx.fail("too many arguments: --key takes the place of RUN, so give only one of them")
            args = ["", *args]
        return super().parse_args(ctx, args)

    def _refuse_two_values(self, ctx: click.Context, args: list[str]) -> None:
        params = [copy(one) for one in self.params]
        selectors = [one for one in params if one.opts[0] in _SELECTORS and not one.multiple]
        for one in selectors:
            one.multiple = True
        given, _, _ = click.Command(self.name, params=params).make_parser(ctx).parse_args(["", *args])
        for one in selectors:
            if len(values := dict.fromkeys(given.get(one.name or "", ()))) > 1:
                ctx.fail(
                    f"{one.opts[0]} takes one value, and got {' and '.join(map(shown, values))}. Nothing was "
                    "done; run the command once for each"
                )


@dataclass(slots=True)
class RunName:
    """What the user typed to name one run."""

    typed: str
    key: str | None
    task: str | None

    async def id(self, service: RunService, *, purged: bool = False) -> str:
        """Return the run's id. A key is looked up once, so that a command never moves to another run.

        With ``purged``, a kept key names its run too.
        """
        if self.key is not None and not self.typed:
            self.typed = await self._by_key(service, purged=purged)
        return await run_id_of(service, self.typed)

    async def _by_key(self, service: RunService, *, purged: bool) -> str:
        query = run_filter("runs", {"idempotency_key": self.key, "task": self.task}, limit=_LISTED + 1)
        found = {run.row.id: (run.row.task, str(run.row.state)) for run in await service.find(query)}
        for key in (await kept_keys(service, "key", [self.key] if purged and self.key else [])).values():
            found |= {
                one: (task, "purged") for one, (task, _) in key.ended.items() if self.task in (None, task)
            }
        if len(found) == 1:
            return next(iter(found))
        if not found:
            await check_key(service, self.key)
            unknown = self.task and await unknown_task(service, self.task)
            raise Failure(unknown or await no_such_key(service, self.key or "", self.task))
        for run_id, (task, state) in list(found.items())[:_LISTED]:
            echo(f"{run_id}  {state:<9}  {one_line(task)}", err=True)
        many = f"more than {_LISTED}" if len(found) > _LISTED else len(found)
        how = "add --task TASK, or give" if len({task for task, _ in found.values()}) > 1 else "give"
        raise Failure(f"{many} runs have the key {shown(self.key)}, so nothing was done; {how} the run's id")


async def no_such_key(log: RunService, key: str, task: str | None = None, before: str | None = None) -> str:
    """Say that no run has this key, and name the keys of which it is a part."""
    found = await matches_of(log, key, _SIMILAR, before)
    text = f"no run{f' of {task}' if task else ''} has the key {shown(key)}"
    if found.keys:
        keys = ", ".join(f"{shown(one)} of run {run_id}" for run_id, one in found.keys.items())
        text += f". --key takes a whole key, and these contain it: {keys}"
    elif not (found.purged or found.before):
        text += "; it may have been purged or erased. --key takes a run's key, not an effect's"
    for run_id, one in found.purged.items():
        text += f". Run {run_id} with the key {shown(one)} was purged or erased"
    if found.before:
        why = (
            "The search for a part of a key was cut short" if found.cut_short else "More keys may contain it"
        )
        again = f"--key={shell_word(key)} --before {found.before}{store_flag(log.engine.store.name)}"
        text += f". {why}. To search the older runs: effectlog runs {again}"
    return text


def run_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--key`` and ``--task``, and pass them on with the argument ``run_id`` as ``run``."""

    @wraps(function)
    def named(
        *args: Any, run_key: str | None, task: str | None, run_id: str | None = "", **given: Any
    ) -> Any:
        if task is not None and run_key is None and run_id is not None:  # Without RUN, it may be a filter.
            raise click.UsageError("--task requires --key")
        return function(*args, run=RunName(run_id or "", run_key, task), **given)

    # Like RUN, these have no environment variable: one left in a shell must not choose the run.
    for flag, name, metavar, text in (
        ("--task", "task", "T", "With --key or a filter: only runs of this task."),
        ("--key", "run_key", "K", "The run's key, such as order:A-3, in place of RUN."),
    ):
        named = click.option(flag, name, metavar=metavar, help=text, allow_from_autoenv=False)(named)
    return named
