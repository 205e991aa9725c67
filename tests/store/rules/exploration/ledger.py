"""The production rules as a table that is filled on demand: what a command does to the rows of one run.

A store is the rows of one run as a tuple; a command is applied to it by the rules, once for each pair. Times
are kept only as far as they decide something.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from effectlog._base.model import AttemptOutcome, ErrorInfo, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.rows import AttemptRow, EffectRow, LimitRow, MarkRow, RequestClock, RunRow, StoredRun
from effectlog.store.rules import kept_keys
from effectlog.store.rules import runs as run_rules
from effectlog.store.rules.approvals import newest, question_of
from effectlog.store.rules.execute import execute
from effectlog.store.rules.undo import begun_mark, is_child
from effectlog.store.working_set import KeyRow, WorkingSet, mark_id

RUN = "run"
KEY = "charge"
CLOCK = "clock"
IDENTITY = ("task:task", "key")
LATER = 1e9
"""When a run is due that waits for its next try."""
BANK = "bank"
"""The destination, and its limit."""
PAUSE = 1000.75
"""Seconds until a used-up limit lets the next request go."""
BY_OPERATOR, DOWN = "by an operator", "down"

_FINGERPRINTS = EffectRow.__struct_fields__.index("fingerprints")
_FIRST = EffectRow.__struct_fields__.index("first_request")
_STARTED = EffectRow.__struct_fields__.index("started_at")
_FINISHED = EffectRow.__struct_fields__.index("finished_at")


def frozen_effect(row: EffectRow) -> tuple[Any, ...]:
    fields = list(astuple(row))
    fields[_FINGERPRINTS] = tuple(row.fingerprints.items())
    fields[_FIRST] = None if row.first_request is None else astuple(row.first_request)
    fields[_STARTED] = 0.0
    fields[_FINISHED] = None if row.finished_at is None else 0.0
    return tuple(fields)


def thawed_effect(fields: tuple[Any, ...]) -> EffectRow:
    row = EffectRow(*fields)
    row.fingerprints = dict(fields[_FINGERPRINTS])
    row.first_request = None if fields[_FIRST] is None else RequestClock(*fields[_FIRST])
    return row


class Undoing(NamedTuple):
    """A run that was created to undo the explored one."""

    task: str
    args: bytes
    result: bytes | None = None
    """What it returned. None until it has succeeded."""


class Rows(NamedTuple):
    """What the store holds of the run, and its wall clock, which only the run's own timers move."""

    run: tuple[Any, ...] | None
    result: bytes | None
    attempts: tuple[tuple[int, str, AttemptOutcome | None], ...]
    effects: tuple[tuple[Any, ...], ...]
    children: tuple[tuple[str, str], ...] = ()
    marks: tuple[MarkRow, ...] = ()
    now: float = 0.0
    limited: bool = False
    """The destination takes no request for now: others have used up its limit, or it asked for a pause."""
    undos: tuple[Undoing, ...] = ()
    awaited: bool = False
    """Whether a run that hasn't ended waits for this one."""
    kept_key: tuple[str, RunState | None] | None = None
    """The fingerprints that a repeat must match, and the run's last state, if its key has outlived it."""
    stop: str = ""
    """``BY_OPERATOR`` or ``DOWN``. In an outage, ``limited`` lasts until the next probe is due."""

    def row(self) -> RunRow:
        assert self.run is not None
        return RunRow(*self.run)

    def effect(self, key: str = KEY) -> EffectRow | None:
        return next((thawed_effect(fields) for fields in self.effects if fields[1] == key), None)

    def mark(self, kind: MarkKind, key: str) -> MarkRow | None:
        return next((mark for mark in self.marks if (mark.kind, mark.key) == (kind, key)), None)

    def whole(self) -> StoredRun:
        """As a claim hands it out."""
        attempts = [
            AttemptRow(RUN, number, owner, "", self.now, None, outcome)
            for number, owner, outcome in self.attempts
        ]
        effects = [thawed_effect(fields) for fields in self.effects]
        marks = list(self.marks)
        return StoredRun(self.row(), b"[]", 0.0, attempts=attempts, effects=effects, marks=marks)

    @property
    def undo_begun(self) -> bool:
        return begun_mark(self.marks) is not None

    @property
    def being_undone(self) -> bool:
        return any(undo.result is None for undo in self.undos)

    def question(self, key: str = KEY) -> MarkRow | None:
        """The newest question about an effect."""
        return newest(lambda mark_key: self.mark(MarkKind.QUESTION, mark_key), key)

    def next_moment(self, *, exactly: bool) -> float | None:
        """The next time at which something may be over, or a moment later.

        That is a timer, a question or its approval, or the pause of a parked run.
        """
        ends = [mark.end for mark in self.marks if mark.kind is MarkKind.TIMER]
        asked = self.question() if self.marks else None
        if asked is not None and (within := question_of(asked).within) is not None:
            ends += [asked.at + within]
            answer = self.mark(MarkKind.ANSWER, asked.key)
            ends += [] if answer is None else [answer.at + within]
        moments = [end + later for end in ends for later in ((0.0, 1.0) if exactly else (1.0,))]
        waiting = None if self.run is None else self.row().waiting
        if waiting is not None and waiting.kind in PAUSES and waiting.until is not None:
            moments.append(waiting.until)
        return min((moment for moment in moments if moment > self.now), default=None)


PAUSES = (MarkKind.DOUBT, MarkKind.RATE)
"""What a run waits for that has no timer of its own."""


class Lapse(NamedTuple):
    """Time passes until the very moment at which the lease ends."""


class Due(NamedTuple):
    """Time passes until the run is due."""


class Later(NamedTuple):
    """Time passes until the next timer is over: to that very moment, and then beyond."""

    exactly: bool


class UsedUp(NamedTuple):
    """The destination takes no request for now, or takes them again."""

    limited: bool


class Purged(NamedTuple):
    """The run is removed, as ``purge`` does with what has ended and is in no doubt.

    It stays while it is being undone. Statements decide that, so only the played traces check it.
    """

    keep_keys: float | None = None
    erase: bool = False

    def command(self, run_id: str) -> c.Purge:
        return c.Purge(0.0, tuple(state for state in RunState if state.ended), 10, (run_id,), *self)


PRINTS = '{"cents":"1"}'
PURGES = {
    "purge": Purged(),
    "a purge that keeps the key": Purged(1e9),
    "a purge after the key's time": Purged(0.0),
    "erase": Purged(math.inf, erase=True),
}


def kept_key(key: KeyRow, run_id: str) -> tuple[str, RunState | None]:
    return kept_keys.to_compare(key), key.ended.get(run_id, ("", None))[1]


class UndoEnds(NamedTuple):
    """The run that undoes this one is claimed, and succeeds with this result."""

    result: bytes


class Table:
    """Gives things numbers."""

    def __init__(self) -> None:
        self.numbers: dict[Any, int] = {}
        self.things: list[Any] = []

    def number(self, key: Any, thing: Any = None) -> int:
        found = self.numbers.get(key)
        if found is None:
            found = self.numbers[key] = len(self.things)
            self.things.append(key if thing is None else thing)
        return found


def owner_name(process: int) -> str:
    return f"p{process}"


def claim_by(process: int) -> c.Claim:
    return c.Claim(owner_name(process), "worker", 1.0, (c.TaskLimit(("task",)),), 1)


def plain(error: ErrorInfo | None) -> ErrorInfo | None:
    """An error without the texts that differ each time."""
    return None if error is None else ErrorInfo(error.type, "")


class Ledger:
    """The rules as a table: (rows, command) to (rows, outcome)."""

    def __init__(self) -> None:
        self.rows = Table()
        self.commands = Table()
        self.outcomes = Table()
        self.known: dict[tuple[int, int], tuple[int, int]] = {}
        row = RunRow(RUN, "task", RunState.PENDING, 0.0)
        self.start = self.rows.number(Rows(astuple(row), None, (), (), (IDENTITY,)))

    def command(self, command: Any) -> int:
        if isinstance(command, msgspec.Struct):
            if getattr(command, "error", None) is not None:
                command = replace(command, error=plain(command.error))
            if getattr(command, "on_dead", None) is not None:
                child = command.on_dead
                args = child.args if is_child(RUN, child.idempotency_key) else b""
                command = replace(command, on_dead=replace(child, id="dead letter", args=args))
        return self.commands.number((type(command).__name__, repr(command)), command)

    def apply(self, rows: int, command: int) -> tuple[int, int]:
        found = self.known.get((rows, command))
        if found is None:
            after, outcome = perform_on(self.rows.things[rows], self.commands.things[command])
            frozen = outcome_key(outcome)
            found = self.known[rows, command] = (self.rows.number(after), self.outcomes.number(frozen))
        return found


def pages_of(rows: Rows) -> WorkingSet:
    working_set = WorkingSet(now=rows.now, lease_now=0.0, lease_clock=CLOCK)
    if rows.run is not None:
        working_set.runs[RUN] = run = rows.row()
        run.asked = any(mark.kind is MarkKind.QUESTION for mark in rows.marks)
    for fields in rows.effects:
        working_set.effects[RUN, fields[1]] = thawed_effect(fields)
    for identity in rows.children:
        working_set.keys[identity] = KeyRow((RUN if identity == IDENTITY else "child",), "{}")
    for mark in rows.marks:
        working_set.marks[mark_id(mark)] = mark
    if rows.stop == BY_OPERATOR:
        working_set.limits[BANK] = LimitRow(BANK, clock=CLOCK, paused_by="ann")
    elif rows.stop == DOWN:
        until = PAUSE if rows.limited else 0.0
        working_set.limits[BANK] = LimitRow(
            BANK, clock=CLOCK, down_since=0.0, paused_until=until, stopped_until=until
        )
    elif rows.limited:
        working_set.limits[BANK] = LimitRow(BANK, clock=CLOCK, full_at=PAUSE, paused_until=PAUSE)
    return working_set


def perform_on(rows: Rows, command: Any) -> tuple[Rows, Any]:
    """Apply one command to the rows, by the production rules."""
    match command:
        case Lapse():
            # Exactly the end of the lease, so that a comparison that is off by one is seen.
            return rows._replace(run=astuple(replace(rows.row(), lease_expires=0.0))), None
        case Due():
            return rows._replace(run=astuple(replace(rows.row(), due_at=0.0))), None
        case Later(exactly):
            moment = rows.next_moment(exactly=exactly)
            return rows if moment is None else rows._replace(now=moment), None
        case UsedUp(limited):
            return rows._replace(limited=limited), None
        case c.DealPlaces():
            return rows, c.Done()  # Slots are left to ``pause_queue``.
        case UndoEnds(result):
            undos = tuple(undo._replace(result=result) for undo in rows.undos)
            return rows._replace(undos=undos, awaited=False), None
        case Purged() if rows.being_undone:
            return rows, None
        case Purged():
            run = kept_keys.Deleted(RUN, *IDENTITY, "task", rows.row().state, rows.now, None)
            key = kept_keys.after_purge(
                KeyRow((RUN,), PRINTS), [run], command.command(RUN), rows.now, has_runs=False
            )
            children = tuple(identity for identity in rows.children if key or identity != IDENTITY)
            return Rows(
                None, None, (), (), children, undos=rows.undos, kept_key=key and kept_key(key, RUN)
            ), None
    working_set = pages_of(rows)
    if isinstance(command, c.Claim):
        claimed = run_rules.claim(working_set, command, [RUN])
        outcome: Any = ("claimed", len(claimed))
    else:
        outcome = execute(working_set, command)
    return kept(rows, working_set), outcome


def kept(rows: Rows, working_set: WorkingSet) -> Rows:
    """The rows once what changed is written back, as both stores do it."""
    run, result = rows.run, rows.result
    attempts = list(rows.attempts)
    for begun in working_set.begun:
        attempts.append((begun.number, begun.owner, None))
    for ended in working_set.ended:
        attempts = [(n, o, ended.outcome if n == ended.number else was) for n, o, was in attempts]
    if RUN in working_set.changed_runs:
        changed = working_set.runs[RUN]
        result = changed.result if changed.result is not None else result
        run = astuple(timeless(replace(changed, result=None), rows.now))
    effects = rows.effects
    if working_set.changed_effects:
        by_key = {fields[1]: fields for fields in effects}
        for identity in working_set.changed_effects:
            by_key[identity[1]] = frozen_effect(working_set.effects[identity])
        effects = tuple(by_key[key] for key in sorted(by_key))
    children = rows.children + tuple(identity for identity, _ in working_set.new_keys)
    stay = [mark for mark in rows.marks if mark_id(mark) not in working_set.removed_marks]
    marks = tuple(sorted((*stay, *working_set.new_marks), key=mark_id))
    limited, stop = rows.limited, rows.stop
    if BANK in working_set.changed_limits:
        limit = working_set.limits[BANK]
        stop = BY_OPERATOR if limit.paused_by else DOWN if limit.stopped else ""
        limited = limit.paused_until > 0 and stop != BY_OPERATOR
    undos = rows.undos + tuple(
        Undoing(new.task, new.args) for new in working_set.new_runs if is_child(RUN, new.idempotency_key)
    )
    awaited = rows.awaited or any(awaited == RUN for _, awaited, _ in working_set.new_waits)
    return Rows(
        run,
        result,
        tuple(attempts),
        effects,
        children,
        marks,
        rows.now,
        limited,
        undos,
        awaited,
        rows.kept_key,
        stop,
    )


def timeless(run: RunRow, now: float) -> RunRow:
    """A run without the times that decide nothing."""
    if run.waiting is not None:
        run.waiting = replace(run.waiting, since=0.0)
    elif run.state is not RunState.HELD:  # An expired question lets a held run go on.
        run.due_at = LATER if run.due_at > now else 0.0
    if run.state is not RunState.RUNNING:
        run.waited = None
    run.asked = False
    run.waits_since = None
    run.finished_at = None if run.finished_at is None else 0.0
    return run


def outcome_key(outcome: Any) -> Any:
    match outcome:
        case c.EffectStored(row, late, probe):
            return ("effect", frozen_effect(row), late, probe)
        case c.MarkStored(mark, state, _):
            return ("mark", mark, state)
        case c.Refused(reason, state, row, mark, turn):
            return ("refused", reason, state, None if row is None else frozen_effect(row), mark, turn)
        case c.RunMoved(state, changed):
            return ("moved", state, changed)
        case c.Renewed(lost, cancelling):
            return ("renewed", bool(lost), bool(cancelling))
        case c.Created(run_ids, created):
            return ("created", run_ids, created)
        case _:
            return outcome if isinstance(outcome, tuple) else (type(outcome).__name__,)


def outcome_of(key: Any) -> Any:
    """A fresh outcome, because an owner goes on changing the row that it is handed."""
    match key:
        case ("Probing",):
            return c.Probing()
        case ("effect", row, late, probe):
            return c.EffectStored(thawed_effect(row), late, probe)
        case ("mark", mark, state):
            return c.MarkStored(mark, state, 0.0)
        case ("refused", reason, state, row, mark, turn):
            return c.Refused(reason, state, None if row is None else thawed_effect(row), mark, turn)
        case ("moved", state, changed):
            return c.RunMoved(state, changed)
        case _:
            return key
