"""Commits a run owner's records in one round trip, using rows cached in this process.

The store's usual rules run on the cached rows. A single statement then locks the runs, checks that the stored
rows match the cache, and writes the changes. On a mismatch, the statement writes nothing and the batch falls
back to a normal transaction. An outcome is returned only after the server has checked the rows and committed.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from effectlog._base.model import RunState
from effectlog.store import commands as c
from effectlog.store.postgres.batch import LEASE_CLOCK
from effectlog.store.rows import EffectRow, RunRow
from effectlog.store.rules.execute import execute, needs
from effectlog.store.rules.rate_limits import batch_at_once
from effectlog.store.sql.row_mapping import COLUMNS, effect_completion, effect_insert
from effectlog.store.sql.statements import columns_in
from effectlog.store.working_set import RowsNeeded, WorkingSet

LIMIT = 10_000
"""The maximum number of cached runs. Evicting a run only costs extra round trips."""
_COMMANDS = frozenset({c.StartEffect, c.FinishEffect, c.EndAttempt})
_KNOWN = frozenset({"runs", "effects", "unsettled_of", "limits"})
"""The kinds of rows that an optimistic commit supports. The SQL statement itself enforces rate limits."""
_other_rows = attrgetter(*set(RowsNeeded.__struct_fields__) - _KNOWN)
_STEPS_BACK = 1.0


class _NotKnownError(LookupError):
    """A rule needs a row that isn't cached."""


class _Known(dict[Any, Any]):
    """A row cache that raises on every miss, because an uncached row may still exist in the database."""

    def get(self, identity: Any, _: Any = None) -> Any:
        return self[identity]

    def __missing__(self, identity: Any) -> Any:
        raise _NotKnownError(identity)

    def __contains__(self, identity: Any) -> bool:
        return self[identity] is not None


class _RateLimitArgs(NamedTuple):
    """The statement's rate limit parameters, and whether it counts requests against a rate limit."""

    args: list[Any]
    counts: bool


class Decided(NamedTuple):
    """A batch evaluated on cached rows, with the statement that verifies the rows and writes changes."""

    statement: str
    args: list[Any]
    working_set: WorkingSet
    outcomes: list[c.Outcome]


class KnownRuns:
    """A cache of running runs, and of their effects that have no outcome yet. Thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """``clock`` returns this process's estimate of the server's time."""
        self._clock = clock
        self._now = 0.0
        self._lock = threading.Lock()
        self._runs: dict[str, tuple[RunRow, dict[str, EffectRow]]] = {}

    def keep(self, working_set: WorkingSet) -> None:
        """Update the cache from a committed working set."""
        with self._lock:
            for run in working_set.runs.values():
                if run.state is RunState.RUNNING:
                    self._runs[run.id] = run, self._runs.get(run.id, (run, {}))[1]
                else:
                    self._runs.pop(run.id, None)
            for (run_id, key), effect in working_set.effects.items():
                if (known := self._runs.get(run_id)) is None:
                    continue
                if effect.unsettled:
                    known[1][key] = effect
                else:
                    known[1].pop(key, None)
            while len(self._runs) > LIMIT:
                del self._runs[next(iter(self._runs))]

    def decide(self, commands: Sequence[c.Command]) -> Decided | None:  # noqa: PLR0911
        """Evaluate a batch on cached rows. Return None if they don't suffice or a command is refused.

        The batch's runs leave the cache until ``keep`` restores them, because the commit may still fail.
        """
        if not _COMMANDS.issuperset(map(type, commands)):
            return None
        wanted = needs(commands)
        if any(_other_rows(wanted)):
            return None
        limits = _rate_limit_args(commands) if wanted.limits else _NO_LIMITS
        if limits is None:
            return None
        # Lease expiry is checked by the server, not here.
        working_set = WorkingSet(
            now=self._time(),
            lease_now=0.0,
            lease_clock=LEASE_CLOCK,
            runs=_Known(),
            marks=_Known(),
            keys=_Known(),
        )
        with self._lock:
            guesses = self._take(working_set, wanted)
        seen = {identity: effect.version for identity, effect in working_set.effects.items()}
        try:
            outcomes = list(
                _outcomes(working_set, map(_without_limit, commands) if wanted.limits else commands)
            )
        except _NotKnownError:
            return None
        changed = working_set.changed_effects
        if (
            len(guesses) < len(wanted.runs)
            or len(outcomes) < len(commands)
            or any(any(working_set.unsettled(run_id)) for run_id in wanted.unsettled_of)
            or any(working_set.effects[one].version != seen.get(one, 0) + 1 for one in changed)
        ):
            return None
        if len(commands) == 1 and not wanted.limits and (alone := _one_record(working_set)) is not None:
            return Decided(*alone, working_set, outcomes)
        statement = _statement(working_set, counts=limits.counts)
        if statement is None:
            return None
        name, args = statement
        return Decided(name, [*zip(*guesses, strict=True), *limits.args, *args], working_set, outcomes)

    def _time(self) -> float:
        """Return the server's time, ignoring small backward steps so that no end precedes its start."""
        now = self._clock()
        self._now = now if now < self._now - _STEPS_BACK else max(now, self._now)
        return self._now

    def _take(self, working_set: WorkingSet, wanted: RowsNeeded) -> list[tuple[Any, ...]]:
        """Move cached rows into the working set. Return each run's values for the server to verify."""
        guesses = []
        for run_id in wanted.runs:
            if (known := self._runs.pop(run_id, None)) is None:
                continue
            run, effects = known
            ends = run_id in wanted.unsettled_of
            working_set.runs[run_id] = run.copy() if ends else run  # The executor shares this row.
            working_set.effects.update(((run_id, key), effect) for key, effect in effects.items())
            as_claimed = run_id, run.attempt, run.owner, run.due_at, run.errors, run.crashes
            guesses.append((*as_claimed, len(effects) if ends else None))
        return guesses


def _outcomes(working_set: WorkingSet, commands: Iterable[c.Command]) -> Iterable[c.Outcome]:
    """Yield outcomes until a command is refused or needs the server to verify that owners are dead."""
    for command in commands:
        if getattr(command, "dead_owners", None):
            return
        outcome = execute(working_set, command)
        if isinstance(outcome, c.Refused):
            return
        yield outcome


def _without_limit(command: c.Command) -> c.Command:
    """Return the command without its rate limit, which the server checks instead."""
    limited = isinstance(command, c.StartEffect) and command.limit is not None
    return replace(command, limit=None) if limited else command


def _rate_limit_args(commands: Iterable[c.Command]) -> _RateLimitArgs | None:
    """Return the batch's rate limit parameters, or None if it counts against more than one rate limit.

    A single statement can't lock several rate limit rows in the order that other batches use.
    """
    requests = Counter(
        command.limit for command in commands if isinstance(command, c.StartEffect) and command.limit
    )
    if (counted := batch_at_once(requests)) is None:
        return None
    names = [limit.name for limit in requests]
    return _RateLimitArgs([names, *counted], counts=any(limit.interval for limit in requests))


_NO_LIMITS = _rate_limit_args(())


def _one_record(working_set: WorkingSet) -> tuple[str, list[Any]] | None:
    """Return the cheaper statement for a batch that only starts a new effect, or only completes one."""
    if working_set.changed_runs or len(working_set.changed_effects) != 1:
        return None
    ((identity, only_completed),) = working_set.changed_effects.items()
    effect = working_set.effects[identity]
    run = working_set.runs[effect.run_id]
    if only_completed:
        return "commit_completion", [run.id, run.attempt, *effect_completion(effect)]
    return ("commit_start", [run.id, run.attempt, *effect_insert(effect)]) if effect.version == 1 else None


def _statement(working_set: WorkingSet, *, counts: bool) -> tuple[str, list[Sequence[Any]]] | None:
    """Return the name and arguments of a statement that writes all changes, or None if none can."""
    changed = dict(working_set.pending())
    effects = changed.pop("save_effect", None)
    none: list[Sequence[Any]] = [()] * len(columns_in("postgres", "effect_columns"))
    columns = _columns("save_effect", effects) if effects else none
    if not changed:
        return ("commit_effects_counted" if counts else "commit_effects", columns) if effects else None
    if changed.keys() != {"end_attempt", "update_run"}:
        return None
    name = "commit_ends_counted" if counts else "commit_ends"
    return name, columns + [column for part in changed.items() for column in _columns(*part)]


def _columns(statement: str, rows: Sequence[Any]) -> list[Sequence[Any]]:
    return list(zip(*map(COLUMNS[statement], rows), strict=True))
