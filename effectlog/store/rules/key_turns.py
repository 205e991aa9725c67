"""Selects the runs of tasks with a concurrency key or a fair key, at a cost that no backlog raises.

A claim reads a task's oldest due runs. If the task is fair, or if those runs' keys are busy, it then *walks*
the keys in an index, with one seek for each. Every worker has its own cursor, so no turn is stored. Only the
store compares keys, because its collation may differ from Python's.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from effectlog.store import commands as c
from effectlog.store.rules import claims
from effectlog.store.rules.claims import Row, due_order
from effectlog.store.working_set import WorkingSet

WINDOW = 200
"""How many of a task's oldest due runs a claim reads."""
MOST_STEPS, STRIDE = 200, 25
"""How many steps one query walks, and how many runs that aren't due a step passes."""
_CHOICE = 50
"""Among how many free keys a task that isn't fair chooses those with the oldest runs."""
_AHEAD = 20
"""How many more keys than it needs a fair task reads, so that it can skip those that have had their turn."""
_KEYLESS = ""
"""Stands for the runs without a key. It sorts before every key, so their turn begins a round."""


class FindFree(NamedTuple):
    """A query for the first ``limit`` of the oldest ``window`` due runs whose keys have room for them.

    Rows are (run id, due_at, seq, crashes, key). If the window is full, one more row has no run id.
    """

    tasks: list[str]
    now: float
    limit: int
    suspects: bool
    per_key: int
    window: int


class WalkKeys(NamedTuple):
    """A query for the next ``limit`` keys that have a due run and room for it, within ``most`` steps.

    A step goes to the next key with a due run, or else ``stride`` runs ahead. Rows are (key, its first run's
    due_at and seq, its room, steps so far). Step ``most`` has a row even if its room is 0.
    """

    tasks: list[str]
    now: float
    limit: int
    suspects: bool
    per_key: int | None
    after: str
    most: int
    stride: int


class FindOfKeys(NamedTuple):
    """A query for at least the first ``limit`` due runs of each key, in any order, as ``FindFree``'s rows."""

    tasks: list[str]
    now: float
    limit: int
    suspects: bool
    keys: list[str]


type Question = claims.Question | FindFree | WalkKeys | FindOfKeys
type Search[T] = Generator[Question, Sequence[Row], T]


def candidates(command: c.Claim, clock: WorkingSet) -> Search[tuple[list[str], dict[str, c.KeyCursor]]]:
    """Like ``claims.candidates``, plus ``Claimed.cursors``. Rows of ``FindDue`` must end with the key."""
    walks: dict[str, _Walk] = {}

    def by_key(task: c.TaskLimit, room: int) -> Search[list[Row]]:
        walks[task.names[0]] = walk = _Walk(command, task, room, clock)
        return walk.runs()

    found = yield from claims.by_priority(command, by_key)
    return found, {name: walk.cursor_after(set(found)) for name, walk in walks.items()}


class _Turn(NamedTuple):
    """A key that may start ``room`` runs, the place of its first run, and the cursor after its turn."""

    place: tuple[float, int]
    room: float
    cursor: c.KeyCursor


class _Walk:
    """One claim's search of one task."""

    def __init__(self, command: c.Claim, task: c.TaskLimit, room: int, clock: WorkingSet) -> None:
        self._command, self._task, self._room, self._clock = command, task, room, clock
        self._names, self._suspects = list(dict.fromkeys(task.names)), command.suspects
        self._turns: dict[str, _Turn] = {}
        self._queues: dict[str, list[Row]] = {}
        self._steps: list[tuple[str | None, c.KeyCursor]] = []
        """Each turn's run, if it has one, and the cursor after it. Other tasks may displace the last runs."""
        self._rounds_left, self._seen = 0, task.cursor.seen

    def cursor_after(self, taken: set[str]) -> c.KeyCursor:
        cursor = self._task.cursor
        for run_id, after in self._steps:
            if run_id is not None and run_id not in taken:
                break
            cursor = after
        return replace(cursor, rounds_left=self._rounds_left, seen=self._seen)

    def runs(self) -> Search[list[Row]]:
        task, room = self._task, self._room
        oldest, more = yield from self._oldest()
        # Even a few runs need turns if their keys have more: other tasks may displace all but the first.
        if not (task.fair if len(oldest) == room else more or (task.fair and task.keyed and oldest[1:])):
            return oldest
        stop = yield from self._walk(oldest, room + _AHEAD if task.fair else max(room, _CHOICE))
        self._choose()
        yield from self._fill_queues(oldest)
        found = self._with_spare(oldest)
        self._note_steps(found, stop)
        if len(found) >= room or not more:
            self._rounds_left = 0
        # The runs take the places of the oldest, so the task competes with other tasks as any task does.
        places = sorted({due_order(row) for row in (*oldest, *found)})[:room]
        found = found if task.fair else sorted(found, key=due_order)
        return [(row[0], *place, row[3]) for row, place in zip(found, places, strict=False)]

    def _oldest(self) -> Search[tuple[list[Row], bool]]:
        """Return the oldest runs that may start, and whether busy keys may hide others."""
        task, room = self._task, self._room
        if not task.keyed:
            return (yield from claims.due(self._command, task.names, room)), False
        rows = yield FindFree(self._names, self._clock.now, room, self._suspects, task.per_key, WINDOW)
        free = sorted((row for row in rows if row[0] is not None), key=due_order)
        return free, len(free) < len(rows)

    def _walk(self, oldest: list[Row], wanted: int) -> Search[c.KeyCursor | None]:
        """Find the next turns. Return where the walk stopped, or None if it came round."""
        task, turns, now = self._task, self._turns, self._clock.now
        per_key, cursor = task.per_key if task.keyed else None, task.cursor
        if cursor.after is None and task.fair and oldest and oldest[0][4] is not None:
            # A new worker begins with the oldest run. It begins behind a backlog, or each would serve that.
            cursor = c.KeyCursor(key := oldest[0][4])
            if len((yield FindOfKeys(self._names, now, 2, self._suspects, [key]))) == 1:
                turns[key] = _Turn(due_order(oldest[0]), 1, cursor)
        rounds = cursor.rounds_left or (2 if cursor.after else 1)
        while len(turns) < wanted:
            after, due_by, missing = cursor.after or "", min(now, cursor.due_by), wanted - len(turns)
            rows = yield WalkKeys(
                self._names, due_by, missing, self._suspects, per_key, after, MOST_STEPS, STRIDE
            )
            for key, due_at, seq, room, walked in rows:
                if key in turns:
                    return None
                # A long round takes no newcomers. With ever greater keys, it would never end.
                cursor = c.KeyCursor(
                    key, cursor.turns + 1, due_by if cursor.turns >= MOST_STEPS else math.inf
                )
                if room > 0:
                    turns[key] = _Turn((due_at, seq), room if per_key else math.inf, cursor)
                if walked == MOST_STEPS or len(turns) == wanted:
                    self._rounds_left = rounds
                    return cursor
            cursor, rounds = c.KeyCursor(_KEYLESS), rounds - 1
            if keyless := [row for row in oldest if row[4] is None]:
                turns.setdefault(_KEYLESS, _Turn(due_order(keyless[0]), len(keyless), cursor))
            if not after:
                return None
        return cursor

    def _choose(self) -> None:
        """Keep as many turns as the claim has room for."""
        turns = self._turns
        if self._task.fair:
            # A key with a new first run has had a turn since the last claim. Without this, each worker of a
            # fleet would give it one more before the next key.
            before, now = dict(self._seen), {key: turn.place[1] for key, turn in turns.items()}
            served = {key for key, seq in now.items() if before.get(key, seq) != seq}
            # If others are far ahead, skipping would favour the keys that this worker happens not to know.
            skips = len(served) <= _AHEAD // 4 or len(turns) < self._room + _AHEAD
            keys = sorted(turns, key=lambda key: skips and key in served)
            self._seen = tuple(now.items())
        else:
            keys = sorted(turns, key=lambda key: turns[key].place)
        self._turns = {key: turns[key] for key in keys[: self._room]}

    def _fill_queues(self, oldest: list[Row]) -> Search[None]:
        """Read each key's runs, and more of the longer queues while the claim has room."""
        queues, depth, keys = self._queues, 0, [key for key in self._turns if key != _KEYLESS]
        if _KEYLESS in self._turns:
            queues[_KEYLESS] = [row for row in oldest if row[4] is None]
        while keys and (missing := self._room - sum(len(queue[:depth]) for queue in queues.values())) > 0:
            depth += math.ceil(missing / len(keys))
            rows = yield FindOfKeys(self._names, self._clock.now, depth, self._suspects, keys)
            queues.update((key, []) for key in keys)
            for row in sorted(rows, key=due_order):
                turn, queue = self._turns[row[4]], queues[row[4]]
                # Under a key's limit, no run overtakes a first run that another transaction has locked.
                in_order = queue or not self._task.keyed or due_order(row) <= turn.place
                if in_order and len(queue) < min(depth, turn.room):
                    queue.append(row)
            keys = [key for key in keys if len(queues[key]) == depth < self._turns[key].room]

    def _with_spare(self, oldest: list[Row]) -> list[Row]:
        """Return the queues' runs in rounds, and then the other oldest runs."""
        placed = [one for key in self._turns for one in enumerate(self._queues[key])]
        rounds = [row for _, row in sorted(placed, key=lambda one: one[0])]
        # Two queries may see different first runs of a key, which together would exceed its limit.
        spare = [row for row in oldest if not (self._task.keyed and self._queues.get(row[4]))]
        return list({row[0]: row for row in (*rounds, *spare)}.values())

    def _note_steps(self, found: list[Row], stop: c.KeyCursor | None) -> None:
        if self._task.fair:
            for key, turn in self._turns.items():
                self._steps.append((queue[0][0] if (queue := self._queues[key]) else None, turn.cursor))
            if len(self._turns) < len(self._seen):
                return
        if stop is not None or not self._task.fair:
            self._steps.append((None, stop or c.KeyCursor(_KEYLESS)))
        else:
            self._steps += [(row[0], c.KeyCursor(row[4] or _KEYLESS)) for row in found]
