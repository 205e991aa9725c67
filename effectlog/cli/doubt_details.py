"""Formats the details of an effect in doubt, with ready-to-paste commands that resolve it."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from msgspec import Struct

from effectlog.model import Policy, RunState
from effectlog.printable import ago, counted, effect_command, moment, one_line, printable, shell_word, span
from effectlog.runs.decisions.doubts import DoubtFilter, count_doubts
from effectlog.runs.decisions.expected_answers import expected

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable, Iterator, Mapping

    from effectlog.log import EffectLog
    from effectlog.model import DoubtChoice, DoubtRecord
    from effectlog.runs.decisions.expected_answers import Kind

_OPTIONS = {
    "not_applied": "--not-applied",
    "new_operation": "--not-applied --new-operation",
}


def counted_doubts(found: Counter[tuple[str, str]]) -> str:
    """Format the number of doubts per effect and destination, highest count first."""
    parts = [
        f"{count:,} of {one_line(effect)}" + (f" at {one_line(contract)}" if contract else "")
        for (effect, contract), count in found.most_common()
    ]
    return ", ".join(parts)


async def nothing_found(log: EffectLog) -> str:
    """Return the message for an empty search. It lists all other doubts, in case the name was wrong."""
    others = await count_doubts(log.run_service, DoubtFilter())
    return f"no doubts match; other doubts: {counted_doubts(others)}" if others else "nothing is in doubt"


class Suggested(Struct, frozen=True):
    """Inputs for suggested commands: their options, and each effect's result type by stored effect name."""

    store: str
    modules: str
    answers: Mapping[str, Kind]

    def applied(self, effect: str) -> str:
        """Return the ``--applied`` option for this effect, with a placeholder for the result."""
        return f"--applied {shell_word(self.answers[effect].example)}{self.modules}"


async def suggested(
    log: EffectLog, effects: Iterable[tuple[str, str]], store: str, modules: str
) -> Suggested:
    """Collect the inputs for suggested commands. ``effects`` holds (task name, effect name) pairs."""
    answers: dict[str, Kind] = {}
    for task, effect in effects:
        if effect not in answers:
            answers[effect] = await expected(log.run_service, task, effect)
    return Suggested(store, modules, answers)


def doubt_lines(doubt: DoubtRecord, commands: Suggested) -> Iterator[str]:
    """Yield the details of the doubt, then the commands that resolve it."""
    effect = doubt.effect
    yield f"IN DOUBT  {one_line(effect.key)}"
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
    yield f"  contract       {one_line(doubt.effect.destination)}{account}: a repeat {doubt.repeat}"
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
