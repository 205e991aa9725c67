"""Traces of the explorer, played against a real store: it must answer and hold what the rules said.

Many traces are played beside each other, each with a run of its own, so that one batch holds commands of
hundreds of runs, and several of the same run where no time passes between them.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from msgspec.structs import astuple, replace
from store.rules.exploration.ledger import (
    CLOCK,
    IDENTITY,
    LATER,
    PRINTS,
    RUN,
    Due,
    Lapse,
    Later,
    Purged,
    Rows,
    UndoEnds,
    Undoing,
    frozen_effect,
    outcome_key,
    plain,
    timeless,
)
from store.rules.exploration.search import Search

from effectlog._base.model import AttemptOutcome, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.rows import MarkRow, NewRun, StoredRun
from effectlog.store.rules.approvals import id_of
from effectlog.store.rules.holds_and_waits import FOREVER
from effectlog.store.rules.undo import child_key

DEAD_LETTER = (("a dead letter's", "on_dead run"),)
LONG = 100_000.0
"""Seconds of a lease, and of a delay, that don't pass while a trace is played."""
SCALE = 1000.0
"""Seconds that stand for one of the explorer's, so that those in which a trace is played don't count."""

_BATCH = 250


class Step(NamedTuple):
    command: Any
    outcome: Any
    rows: Rows


Trace = tuple[Step, ...]


def sampled(search: Search, count: int, seed: int = 13) -> list[Trace]:
    """The shortest trace to each kind of change, and others by chance, ``count`` in all at most."""
    worlds = list(search.parents)
    chance = random.Random(seed)
    traces = {
        (*search.commands(world), command): None for world, command in list(search.kinds.values())[:count]
    }
    while len(traces) < min(count, len(worlds)):
        traces[tuple(search.commands(chance.choice(worlds)))] = None
        count -= 1
    return [_steps(search, commands) for commands in traces if commands]


def about_undo(search: Search) -> list[Trace]:
    """The shortest trace to each answer to a command that may begin an undo, or comes after one has begun."""
    ledger = search.game.ledger
    found: dict[Any, tuple[int, ...]] = {}
    for (*answer, _), (world, number) in search.kinds.items():
        rows, command = ledger.rows.things[world.rows], ledger.commands.things[number]
        if rows.undos or isinstance(command, c.UndoRun) or getattr(command, "on_dead", None) is not None:
            effect = rows.effect()
            states = (
                rows.run and rows.row().state,
                effect and effect.state,
                len(rows.undos),
                rows.being_undone,
            )
            found.setdefault((*answer, *states), (*search.commands(world), number))
    return [_steps(search, commands) for commands in found.values()]


def _steps(search: Search, commands: Iterable[int]) -> Trace:
    ledger = search.game.ledger
    rows, steps = ledger.start, []
    for command in commands:
        rows, outcome = ledger.apply(rows, command)
        steps.append(
            Step(ledger.commands.things[command], ledger.outcomes.things[outcome], ledger.rows.things[rows])
        )
    return tuple(steps)


class Doors(NamedTuple):
    """What is needed of a real store."""

    apply: Callable[[list[Any]], Awaitable[list[Any]]]
    get: Callable[[str], Awaitable[StoredRun | None]]
    execute: Callable[[str, list[str]], Awaitable[None]]
    """Runs one of ``lapse`` and ``due`` for these runs, as time would."""
    shift: Callable[[dict[str, float]], Awaitable[None]]
    """Puts all times of these runs back by so many seconds, as if they had passed."""
    wall: Callable[[], float]
    lease_now: Callable[[], float]


async def play(doors: Doors, traces: list[Trace], *, batched: bool, name: str) -> list[str]:
    """Play all traces side by side; what the store answered or holds otherwise than the rules said.

    ``batched``: commands between which no time passes share a batch.
    """
    runs = [f"{name} {number}" for number in range(len(traces))]
    for some in _shares([_creation(run) for run in runs]):
        await doors.apply(some)
    wrong: list[str] = []
    places = [0] * len(traces)
    while any(place < len(trace) for place, trace in zip(places, traces, strict=True)):
        await _let_time_pass(doors, runs, traces, places)
        batch: list[Any] = []
        parts: list[tuple[int, list[Step]]] = []
        for number, trace in enumerate(traces):
            part = _part(trace[places[number] :], 100 if batched else 1)
            parts.append((number, part))
            places[number] += len(part)
            batch += [command for step in part for command in _commands(step, runs[number])]
        outcomes = iter([outcome for some in _shares(batch) for outcome in await doors.apply(some)])
        for number, part in parts:
            for step in part:
                if isinstance(step.command, UndoEnds):
                    next(outcomes)  # If the claim failed, the end is refused.
                told = _told(next(outcomes), doors, step.rows.now)
                if told != _expected(step):
                    wrong.append(
                        f"{runs[number]}: {step.command}\n  rules: {_expected(step)}\n  store: {told}"
                    )
    for run, trace in zip(runs, traces, strict=True):
        stored = await doors.get(run)
        rows = Rows(None, None, (), ()) if stored is None else _rows(stored, doors, trace[-1].rows.now)
        if (child := await doors.get(_child(run))) is not None:
            undos = (Undoing(child.row.task, child.args, child.result),)
            rows = rows._replace(
                children=DEAD_LETTER, undos=undos if child.idempotency_key == child_key(run) else ()
            )
        if stored is None:
            (repeat,) = await doors.apply([_creation(run)])
            if not repeat.created:  # The conformance suite checks the stored state.
                rows = rows._replace(kept_key=(repeat.fingerprints, *(trace[-1].rows.kept_key or ())[1:]))
        children = DEAD_LETTER if set(trace[-1].rows.children) - {IDENTITY} else ()
        if rows != trace[-1].rows._replace(children=children, awaited=False):
            wrong.append(
                f"{run} after {[s.command for s in trace]}:\n  rules: {trace[-1].rows}\n  store: {rows}"
            )
    return wrong


def _shares(batch: list[Any]) -> list[list[Any]]:
    """Batches as large as those of a busy engine."""
    return [batch[at : at + _BATCH] for at in range(0, len(batch), _BATCH)]


async def _let_time_pass(doors: Doors, runs: list[str], traces: list[Trace], places: list[int]) -> None:
    for kind, name in ((Lapse, "lapse"), (Due, "due")):
        waiting = [
            n
            for n, trace in enumerate(traces)
            if places[n] < len(trace) and isinstance(trace[places[n]].command, kind)
        ]
        if waiting:
            await doors.execute(name, [runs[n] for n in waiting])
        for n in waiting:
            places[n] += 1
    passed = {}
    for n, trace in enumerate(traces):
        if places[n] < len(trace) and isinstance(trace[places[n]].command, Later):
            before = trace[places[n] - 1].rows.now
            passed[runs[n]] = (trace[places[n]].rows.now - before) * SCALE
            places[n] += 1
    if passed:
        await doors.shift(passed)


def _part(steps: Trace, most: int) -> list[Step]:
    part: list[Step] = []
    for step in steps[:most]:
        if isinstance(step.command, Lapse | Due | Later):
            break
        part.append(step)
        if isinstance(step.command, Purged):
            break
    return part


def _creation(run: str) -> c.CreateRuns:
    return c.CreateRuns((NewRun(run, "task", b"[]"),), IDENTITY[0], f"key of {run}", PRINTS)


def _child(run: str) -> str:
    """The id of the run's ``on_dead`` run or undo. A second one would collide with the first."""
    return f"dead letter of {run}"


def _commands(step: Step, run: str) -> list[Any]:
    if not isinstance(step.command, UndoEnds):
        return [_for_run(step, run)]
    claim = c.Claim(
        "undoer", "worker", LONG, (c.TaskLimit((step.rows.undos[0].task,)),), 1, run_id=_child(run)
    )
    fence = c.Fence(_child(run), 1)
    return [
        claim,
        c.EndAttempt(fence, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=step.command.result),
    ]


def _as_child(child: NewRun, run: str) -> NewRun:
    key = (child.idempotency_key or "").replace(RUN, run)
    return replace(child, id=_child(run), idempotency_key=key, parent_id=run)


def _for_run(step: Step, run: str) -> Any:
    """The command of a trace as it is sent for one run of the real store."""
    command = step.command
    if isinstance(command, Purged):
        return command.command(run)
    fields: dict[str, Any] = {}
    if getattr(command, "fence", None) is not None:
        fields["fence"] = replace(command.fence, run_id=run)
    if hasattr(command, "run_id"):
        fields["run_id"] = run
    if isinstance(command, c.Claim):
        fields["lease"] = LONG
    if isinstance(command, c.AnswerQuestion):
        asked = next(mark for mark in step.rows.marks if id_of(mark) == command.question)
        fields["question"] = id_of(replace(asked, run_id=run))
    if isinstance(command, c.Mark) and command.delay is not None:
        fields["delay"] = command.delay * SCALE
    if isinstance(command, c.EndAttempt):
        fields["delay"] = command.delay * LONG
        if command.on_dead is not None:
            fields["on_dead"] = _as_child(command.on_dead, run)
    if isinstance(command, c.UndoRun):
        fields["child"] = _as_child(command.child, run)
    return replace(command, **fields)


def _expected(step: Step) -> Any:
    if isinstance(step.command, Purged):
        return ("purged", int(step.rows.run is None))
    if isinstance(step.command, UndoEnds):
        return ("moved", RunState.SUCCEEDED, True)
    return step.outcome


def _told(outcome: Any, doors: Doors, now: float) -> Any:
    match outcome:
        case c.Claimed(claimed):
            return ("claimed", len(claimed))
        case c.Purged(count):
            return ("purged", count)
        case c.EffectStored(row, late):
            return outcome_key(c.EffectStored(_effect(row), late))
        case c.MarkStored(mark, state, at):
            return outcome_key(c.MarkStored(_mark(mark, doors, now), state, at))
        case c.Refused(reason, state, row, mark):
            row, mark = row and _effect(row), mark and _mark(mark, doors, now)
            return outcome_key(c.Refused(reason, state, row, mark))
        case _:
            return outcome_key(outcome)


def _effect(row: Any) -> Any:
    """An effect of the real store as the explorer has it."""
    return replace(row, run_id=RUN, error=plain(row.error))


def _time(moment: float, doors: Doors, now: float) -> float:
    """A time of the real store as the explorer has it, where it is ``now``."""
    return moment if moment == FOREVER else round((moment - doors.wall()) / SCALE) + now


def _mark(mark: MarkRow, doors: Doors, now: float) -> MarkRow:
    value = repr(_time(mark.end, doors, now)).encode() if mark.kind is MarkKind.TIMER else mark.value
    return replace(mark, run_id=RUN, at=_time(mark.at, doors, now), value=value)


def _rows(stored: StoredRun, doors: Doors, now: float) -> Rows:
    row, waiting = stored.row, stored.row.waiting
    if waiting is not None:
        until = None if waiting.until is None else _time(waiting.until, doors, now)
        row = replace(row, due_at=_time(row.due_at, doors, now), waiting=replace(waiting, until=until))
    elif row.state is not RunState.HELD:
        row = replace(row, due_at=LATER if row.due_at > doors.wall() + LONG / 2 else 0.0)
    row = replace(
        timeless(row, now),
        id=RUN,
        result=None,
        lease_expires=1.0 if row.lease_expires > doors.lease_now() + LONG / 2 else 0.0,
        lease_clock=CLOCK if row.lease_clock else "",
        error=plain(row.error),
    )
    attempts = tuple((attempt.number, attempt.owner, attempt.outcome) for attempt in stored.attempts)
    effects = tuple(frozen_effect(_effect(effect)) for effect in stored.effects)
    marks = tuple(sorted((_mark(mark, doors, now) for mark in stored.marks), key=lambda m: (m.kind, m.key)))
    return Rows(astuple(row), stored.result, attempts, effects, marks=marks, now=now)
