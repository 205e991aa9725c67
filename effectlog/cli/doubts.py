"""The commands ``doubts``, ``resolve`` and ``ask``, which list and settle effects in doubt."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import click
from msgspec import Struct

from effectlog._base.model import Applied, DoubtChoice, DoubtRecord, NotApplied, Policy, RunState
from effectlog._base.printable import (
    NEXT_CALL,
    counted,
    effect_command,
    moment,
    one_line,
    printable,
    shell_word,
)
from effectlog._base.validation import MOST
from effectlog._core.decorators.registry import declared_effect
from effectlog._core.runs.doubts import DoubtFilter, Kind, compared, doubt_filter
from effectlog._core.runs.resolve import decision, effect_of
from effectlog._core.runs.run import served_tasks
from effectlog._tools.operator.doubts import Asked, count_doubts, expected, like_earlier, looked_up
from effectlog._tools.operator.doubts import ask as look_up_again
from effectlog._tools.operator.formats import ago, span
from effectlog._tools.operator.words import plain
from effectlog.cli.command import Invocation, View, command, load
from effectlog.cli.json_output import dumps
from effectlog.cli.options import (
    after_option,
    json_value,
    limit_option,
    module_option,
    print_parsed_times,
    time_option,
)
from effectlog.cli.output import confirm, echo
from effectlog.cli.run_name import RunName, run_options
from effectlog.log import EffectLog
from effectlog.store.rows import RunRow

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
            text = "\n\n".join("\n".join(doubt_lines(doubt, commands, with_run=True)) for doubt in found)
        if not later:
            return View(text)
        total = await count_doubts(log.run_service, doubt_filter(destination, effect, until))
        shown = f"{limit:,} of {counted(total.total(), 'doubt')} shown ({_counted_doubts(total)})"
        return View(text, remark=f"{shown}; for later ones add --after {shell_word(found[-1].place)}")

    cli.show(look)


@command
@click.argument("run_id", metavar="RUN")
@run_options
@click.argument("effect_key", metavar="EFFECT_KEY")
@click.option(
    "--applied", metavar="JSON", help="The effect happened, with this result (or @FILE, or - for stdin)."
)
@click.option("--applied-text", metavar="TEXT", help="Like --applied, for a result that is this very text.")
@click.option("--not-applied", is_flag=True, help="The effect did not happen, so it may be sent again.")
@click.option("--new-operation", is_flag=True, help="With --not-applied: send under a new operation id.")
@click.option("--by", required=True, metavar="WHO", help="Your name; stored with the decision.")
@module_option("With --applied: import the effect from MODULE and check the result against its return type.")
@click.option("--evidence", metavar="TEXT", help="Evidence for the decision; stored with it.")
@click.option(
    "--if-requests", type=int, metavar="N", help="Resolve only if the effect still has exactly N requests."
)
def resolve(
    cli: Invocation,
    run: RunName,
    effect_key: str,
    applied: str | None,
    applied_text: str | None,
    not_applied: bool,
    new_operation: bool,
    by: str,
    modules: tuple[str, ...],
    evidence: str | None,
    if_requests: int | None,
) -> None:
    """Resolve an effect in doubt. A held run then resumes automatically.

    With --module, this command converts the --applied value to the effect's return type; otherwise the worker
    converts it. In a terminal, you must confirm a value that looks unlike the effect's earlier results. If
    the worker can't convert the value, the effect is in doubt again.
    """
    if (applied is not None) + (applied_text is not None) + not_applied != 1:
        raise click.UsageError(
            "say what happened: either --applied JSON, --applied-text TEXT or --not-applied"
        )
    if applied_text == "":
        raise click.UsageError(
            "--applied-text is empty; if the result really is, give it to --applied as JSON"
        )
    if applied_text is not None:
        applied = json.dumps(applied_text, ensure_ascii=False)
    if new_operation and not not_applied:
        raise click.UsageError("--new-operation requires --not-applied")
    for module in modules:
        load(module)
    answer = NotApplied(new_operation) if applied is None else Applied(_applied_value(applied))

    async def decide(log: EffectLog, if_unlike: Callable[[str], object] = _refuse) -> RunRow:
        service = log.run_service
        whole = await run.id(service)
        if modules and applied is not None and (effect := effect_of(await service.stored(whole), effect_key)):
            declared_effect(effect.name)  # Checking the result requires exactly one declaration.
        decided = decision(await like_earlier(service, whole, effect_key, answer), by, evidence, if_requests)
        await service.resolve(whole, effect_key, decided, look=compared(service, answer, if_unlike))
        return (await service.summary(whole)).row

    try:
        row = cli.write(decide)
    except _UnlikeEarlierError as error:
        confirm(str(error), "Store it all the same?")
        row = cli.write(lambda log: decide(log, if_unlike=lambda _: None))
    whole, state = row.id, row.state
    text = f"{one_line(effect_key)}: {'not applied' if not_applied else 'applied'}; run {whole} is {state}"
    text += _what_resumes(row, cli.pasteable_store())
    cli.report({"run": whole, "effect": effect_key, "applied": not not_applied, "state": state}, text)


def _what_resumes(run: RunRow, store: str) -> str:
    if run.needs_call and run.state in (RunState.PENDING, RunState.FAILED):
        return f", and {NEXT_CALL}"
    if run.state in (RunState.FAILED, RunState.CANCELLED):
        return f", and resumes after 'effectlog retry {run.id}{store}'"
    return ""


class _UnlikeEarlierError(Exception):
    """Raised before anything is stored, if the given result looks unlike the effect's earlier results."""


def _refuse(reason: str) -> None:
    raise _UnlikeEarlierError(reason)


def _applied_value(typed: str) -> Any:
    """Parse the ``--applied`` value, refusing a placeholder that was copied from a suggested command."""
    pasted = "the three dots" if "..." in typed else typed
    if typed in {kind.example for kind in Kind if kind is not Kind.NOTHING}:
        raise click.BadParameter(f"put the real result in the place of {pasted}", param_hint="--applied")
    return json_value(typed, "--applied", instead="--applied-text TEXT or @FILE")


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

    async def request_look_ups(log: EffectLog) -> tuple[Asked, str]:
        outcome = await look_up_again(log.run_service, doubt_filter(destination, None, until), effects)
        if cli.as_json or (outcome.skipped and not outcome.asked):
            return outcome, ""
        if not outcome.asked:
            return outcome, await nothing_found(log)
        workers = await log.run_service.engine.read(served_tasks(log.run_service))
        return outcome, "" if workers else f"no worker is alive: start one with 'effectlog worker {module}'"

    outcome, more = cli.write(request_look_ups)
    if cli.as_json:
        echo(dumps({"effects": outcome.effects, "asked": outcome.asked, "skipped": dict(outcome.skipped)}))
        return
    names = ", ".join(map(one_line, outcome.effects))
    echo(f"{counted(outcome.asked, 'doubt')} of {names} will be looked up by the workers")
    for why, count in outcome.skipped.items():
        echo(f"skipped {count:,}: {one_line(why)}")
    if more:
        echo(more)


# --- Doubts as text -----------------------------------------------------------------------------------------

_OPTIONS = {"not_applied": "--not-applied", "new_operation": "--not-applied --new-operation"}


def _counted_doubts(found: Counter[tuple[str, str]]) -> str:
    """Format the number of doubts per effect and destination, highest count first."""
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


def doubt_lines(doubt: DoubtRecord, commands: Suggested, *, with_run: bool = False) -> Iterator[str]:
    """Yield the details of the doubt, then the commands that resolve it."""
    effect = doubt.effect
    yield f"IN DOUBT  {one_line(effect.key)}"
    if with_run:
        yield f"  run            {doubt.run_id} of {doubt.task}, {doubt.state}"
    yield f"  effect         {one_line(effect.name)}"
    yield f"  requests       {counted(effect.requests, 'request')}, and no outcome is known"
    yield f"  first request  {moment(doubt.first_request)} ({ago(doubt.first_request)})"
    yield f"  operation id   {effect.operation_id}"
    yield from _contract_lines(doubt)
    if effect.error is not None:
        yield f"  last error     {one_line(f'{effect.error.type}: {effect.error.message}')}"
    if doubt.look_error is not None:
        yield f"  last look-up   {one_line(f'{doubt.look_error.type}: {doubt.look_error.message}')}"
    if effect.resolved_by is not None:
        by = one_line(effect.resolved_by)
        yield f"  decided before as not applied, by {by}; that was about an earlier request"
    for line in (effect.evidence or "").splitlines():
        yield f"  evidence       {printable(line)}"
    if doubt.may_be_alive:
        numbers = ", ".join(map(str, doubt.may_be_alive))
        yield f"  may be alive   attempt {numbers} was not seen to end: its request may still arrive"
    yield from _what_next(doubt, commands)


def _contract_lines(doubt: DoubtRecord) -> Iterator[str]:
    if doubt.repeat is None:
        yield "  contract       none declared"
        return
    account = "" if doubt.account is None else f" (account {one_line(doubt.account)})"
    yield f"  contract       {one_line(doubt.effect.destination)}{account}: a repeat {plain(doubt.repeat)}"
    if doubt.how_to_ask:
        yield f"  how to check   {one_line(doubt.how_to_ask)}"
    if doubt.source:
        yield f"  source         {one_line(doubt.source)}"


def _what_next(doubt: DoubtRecord, commands: Suggested) -> Iterator[str]:
    if doubt.next_look is not None:
        when = "" if doubt.state is RunState.RUNNING else f", {ago(doubt.next_look)}"
        yield f"  next           the next attempt applies the effect's policy ({doubt.policy}){when}"
        if doubt.policy is not Policy.LOOK_UP:
            return
    yield "  Check at the destination, then record the outcome (replace YOU with your name):"
    for choice in doubt.choices:
        yield f"  {plain(choice.means)}"
        if choice.answer == "not_applied":
            yield f"  (safe {plain(_safe(choice))})"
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
