"""The commands ``doubts`` and ``ask``, which list effects in doubt and have them looked up."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime

import click
from msgspec import Struct

from effectlog._base.model import DoubtChoice, DoubtRecord, Policy, RunState
from effectlog._base.printable import counted, effect_command, moment, one_line, printable, shell_word
from effectlog._base.validation import MOST
from effectlog._core.effects.doubt_policy import DEFAULT_SETTLE
from effectlog._core.next_step import Need, NextStep
from effectlog._core.runs.doubts import DoubtFilter, Kind, doubt_filter
from effectlog._core.runs.situations import served_tasks, steps_of
from effectlog._tools.operator.doubts import LookUps, count_doubts, expected, look_up_again, looked_up
from effectlog._tools.operator.formats import ago, known_of_requests, span
from effectlog._tools.operator.words import error_line
from effectlog.cli.command import Invocation, View, command, load
from effectlog.cli.json_output import dumps
from effectlog.cli.options import after_option, limit_option, module_option, print_parsed_times, time_option
from effectlog.cli.output import echo
from effectlog.log import EffectLog

_MISS_COUNTS = f"a search may lag, so a miss counts only after settle=, by default {DEFAULT_SETTLE:g} s"
_destination_option = click.option(
    "--destination",
    metavar="D",
    help="Only doubts of this contract, such as bank/v1/live. A prefix also matches.",
)
_before_option = click.option(
    "--before", metavar="WHEN", help="Only effects requested before this time: 2h ago, or 2026-11-02T14:30Z."
)


@command
@_destination_option
@click.option("--effect", metavar="E", help="Only doubts of this effect (its stored name or a suffix).")
@_before_option
@limit_option("doubts")
@after_option
@module_option("Import the effects from MODULE, so that suggested commands show the expected result type.")
def doubts(
    cli: Invocation,
    destination: str | None,
    effect: str | None,
    before: str | None,
    limit: int,
    after: str | None,
    modules: tuple[str, ...],
) -> None:
    """List effects in doubt across all runs, oldest first, with details and commands to resolve them."""
    until = time_option(before, "--before")
    for module in modules:
        load(module)
    option = cli.pasteable_store()

    async def look(log: EffectLog) -> View:
        found = await log.list_doubts(
            destination=destination, effect=effect, before=until, limit=min(limit + 1, MOST), after=after
        )
        found, later = found[:limit], found[limit:]
        if cli.as_json:
            text = dumps(found)
        elif not found:
            return View(await nothing_found(log))
        else:
            effects = [(doubt.task, doubt.effect.name) for doubt in found]
            commands = await suggested(log, effects, option, modules)
            steps = await steps_of(log.run_service, (doubt.run_id for doubt in found))
            blocks = (
                doubt_lines(one, commands, steps.get(one.run_id, NextStep()), with_run=True) for one in found
            )
            text = "\n\n".join(map("\n".join, blocks))
        if not later:
            return View(text)
        total = await count_doubts(log.run_service, doubt_filter(destination, effect, until))
        shown = f"{limit:,} of {counted(total.total(), 'doubt')} shown ({_counted_doubts(total)})"
        return View(text, remark=f"{shown}; for later ones add --after {shell_word(found[-1].place)}")

    cli.show(look)


@command
@click.argument("module", metavar="MODULE")
@click.option(
    "--effect", required=True, metavar="NAME", help="The effect's stored name or its suffix, such as pay."
)
@_destination_option
@_before_option
def ask(cli: Invocation, module: str, effect: str, destination: str | None, before: str | None) -> None:
    """Have workers look up effects in doubt again, if they are held or waiting for their next look-up.

    Use this after a provider's outage. MODULE declares the effect and its look-up. Each run is executed again
    with a fresh look-up budget. This does not use up an attempt or resend recorded effects.
    """
    load(module)
    effects = looked_up(effect)
    until = time_option(before, "--before")
    print_parsed_times(as_json=cli.as_json)

    async def request_look_ups(log: EffectLog) -> tuple[LookUps, str]:
        outcome = await look_up_again(log.run_service, doubt_filter(destination, None, until), effects)
        if cli.as_json or (outcome.skipped and not outcome.scheduled):
            return outcome, ""
        if not outcome.scheduled:
            return outcome, await nothing_found(log)
        workers = await log.run_service.engine.read(served_tasks(log.run_service))
        start = f"effectlog worker {shell_word(module)}{cli.pasteable_store()}"
        return outcome, "" if workers else f"no worker is alive: start one with '{start}'"

    outcome, more = cli.write(request_look_ups)
    if cli.as_json:
        skipped = dict(outcome.skipped)
        echo(dumps({"effects": outcome.effects, "asked": outcome.scheduled, "skipped": skipped}))
        return
    names = ", ".join(map(one_line, outcome.effects))
    echo(f"{counted(outcome.scheduled, 'doubt')} of {names} will be looked up by the workers")
    for why, count in outcome.skipped.items():
        echo(f"skipped {count:,}: {one_line(why)}")
    if more:
        echo(more)


# --- Doubts as text -----------------------------------------------------------------------------------------

_OPTIONS = {"not_applied": "--not-applied", "new_operation": "--not-applied --new-operation"}


def _counted_doubts(found: Counter[tuple[str, str]]) -> str:
    parts = [
        f"{count:,} of {one_line(effect)}" + (f" at {one_line(contract)}" if contract else "")
        for (effect, contract), count in found.most_common()
    ]
    return ", ".join(parts)


async def nothing_found(log: EffectLog) -> str:
    """Return the message for an empty search. It lists all other doubts, in case the name was wrong."""
    others = await count_doubts(log.run_service, DoubtFilter())
    return f"no doubts match; other doubts: {_counted_doubts(others)}" if others else "nothing is in doubt"


class Suggested(Struct, frozen=True):
    """Inputs for suggested commands: their options, and each effect's result type by stored effect name."""

    store: str
    modules: str
    results: Mapping[str, Kind]

    def applied(self, effect: str) -> str:
        """Return the ``--applied`` option for this effect, with a placeholder for the result."""
        kind = self.results[effect]
        if kind is Kind.TEXT and sys.platform == "win32":  # Its shells remove the quotes of a JSON text.
            return f'--applied-text "..."{self.modules}'
        return f"--applied {shell_word(kind.example)}{self.modules}"


async def suggested(
    log: EffectLog, effects: Iterable[tuple[str, str]], store: str, modules: Iterable[str]
) -> Suggested:
    """Collect the inputs for suggested commands. ``effects`` holds (task name, effect name) pairs."""
    results: dict[str, Kind] = {}
    for task, effect in effects:
        if effect not in results:
            results[effect] = await expected(log.run_service, task, effect)
    return Suggested(store, "".join(f" --module {shell_word(module)}" for module in modules), results)


def doubt_lines(
    doubt: DoubtRecord, commands: Suggested, step: NextStep, *, with_run: bool = False
) -> Iterator[str]:
    effect = doubt.effect
    yield f"IN DOUBT  {one_line(effect.key)}"
    if with_run:
        yield f"  run            {doubt.run_id} of {doubt.task}, {doubt.state}"
        names = {"run key": doubt.idempotency_key, "correlation id": doubt.correlation_id}
        yield from (f"  {label:<15}{one_line(name)}" for label, name in names.items() if name)
    yield f"  effect         {one_line(effect.name)}"
    yield f"  requests       {counted(effect.requests, 'request')}, {known_of_requests(doubt)}"
    yield f"  first request  {moment(doubt.first_request)} ({ago(doubt.first_request)})"
    yield f"  operation id   {effect.operation_id}"
    yield from _contract_lines(doubt)
    if effect.error is not None:
        yield f"  last error     {error_line(effect.error)}"
    if doubt.look_error is not None:
        yield f"  last look-up   {error_line(doubt.look_error)}"
    if effect.resolved_by is not None:
        by = one_line(effect.resolved_by)
        yield f"  decided before as not applied, by {by}; that was about an earlier request"
    for line in (effect.evidence or "").splitlines():
        yield f"  evidence       {printable(line)}"
    if doubt.may_be_alive:
        numbers = ", ".join(map(str, doubt.may_be_alive))
        yield f"  may be alive   attempt {numbers} was not seen to end: its request may still arrive"
    if with_run and (step.remark or step.need in (Need.CALL, Need.RETRY, Need.MAYBE_RETRY, Need.WORKER)):
        yield f"  next           {one_line(step.line(commands.store))}"
    if doubt.next_look is not None and step.need is not Need.CHECK:
        when = "" if doubt.state is RunState.RUNNING else f", {ago(doubt.next_look)}"
        yield f"  policy         the next attempt applies the effect's policy ({doubt.policy}){when}"
        if doubt.policy is not Policy.LOOK_UP:
            return
        yield f"  look-up        {_MISS_COUNTS}"
    how = "Check" if step.need in (Need.CHECK, Need.NOTHING) else "You may also check"
    yield f"  {how} at the destination, then record the outcome (replace YOU with your name):"
    yield from _choices(doubt, commands)


def _contract_lines(doubt: DoubtRecord) -> Iterator[str]:
    if doubt.repeat is None:
        yield "  destination    none declared"
        return
    account = "" if doubt.account is None else f" (account {one_line(doubt.account)})"
    yield f"  destination    {one_line(doubt.effect.destination)}{account}: a repeated request {doubt.repeat}"
    if doubt.how_to_ask:
        yield f"  how to check   {one_line(doubt.how_to_ask)}"
    if doubt.source:
        yield f"  source         {one_line(doubt.source)}"


def _choices(doubt: DoubtRecord, commands: Suggested) -> Iterator[str]:
    for choice in doubt.choices:
        yield f"  {choice.means}"
        if choice.answer == "not_applied":
            yield f"  (safe {_safe(choice)})"
        seen = f"--if-requests {doubt.effect.requests} --by YOU{commands.store}"
        option = _OPTIONS.get(choice.answer) or commands.applied(doubt.effect.name)
        yield f"    {effect_command('resolve', doubt.run_id, doubt.effect.key, f'{option} {seen}')}"


def _safe(choice: DoubtChoice) -> str:
    if not choice.safe:
        return f"only if you are sure: {choice.because}"
    if choice.safe_until is None:
        return f"at any time, as {choice.because}"
    left = span((choice.safe_until - datetime.now(UTC)).total_seconds())
    return f"until {moment(choice.safe_until)} (for {left}), as {choice.because}"
