"""The run that undoes the explored one: the production undo task and its effect calls, driven by hand.

It is executed in one step, against rows of its own and a destination that answers. One step is enough,
because a completed record never changes and the task reads the journal again until it finds nothing new.
"""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace
from store.rules.exploration.ledger import CLOCK, KEY, RUN, Ledger, Rows
from store.rules.exploration.owners import FakeEngine, FakeOwner, standing_still

from effectlog._base.model import EffectState, RunState
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.lease import Lease
from effectlog._core.context import place
from effectlog._core.decorators.registry import declared_effects
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.effects.call import Call
from effectlog._core.effects.dispatch import perform
from effectlog._core.effects.recorded import Recorded
from effectlog._core.effects.sync_or_async import Commit, Invoke
from effectlog._core.engine.runtime import Runtime
from effectlog._core.execution import undo as task_module
from effectlog._core.execution.undo import undo_run, undo_task
from effectlog._core.keys import Seals
from effectlog._tools.operator import undo_progress
from effectlog.codec import JsonCodec
from effectlog.errors import EffectLogControl
from effectlog.store import commands as c
from effectlog.store.rows import AttemptRow, RunRow, StoredRun
from effectlog.store.rules.execute import execute
from effectlog.store.rules.undo import arguments_id
from effectlog.store.working_set import WorkingSet

UNDO = "undo"
"""The id of the undo's run."""


class Executed(NamedTuple):
    """What an undo's run has done."""

    requests: int
    result: bytes
    broken: str = ""


def stored_cents(rows: Rows) -> int | None:
    """The argument that is stored for the effect's undo; None without one."""
    mark = rows.mark(*arguments_id(RUN, KEY)[1:])
    return None if mark is None else json.loads(mark.value or b"")["cents"][0]


def keys_undone(result: bytes) -> int:
    return len(json.loads(result)["undone"])


class UndoRuns:
    """What the undo's run does, as a table: the explored run's rows to its requests and its result."""

    def __init__(self, ledger: Ledger, task: TaskSpec) -> None:
        self._ledger = ledger
        self._task = task
        self.known: dict[int, Executed] = {}
        child = undo_run(ledger.rows.things[ledger.start].whole())
        self.request = ledger.command(c.UndoRun(RUN, replace(child, id=UNDO), "ann"))
        """An operator's command."""

    def executed(self, rows: int) -> Executed:
        found = self.known.get(rows)
        if found is None:
            found = self.known[rows] = self.execute(self._ledger.rows.things[rows])
        return found

    def execute(self, rows: Rows) -> Executed:
        """Run two attempts, as if the end of the first was lost. The second must only replay."""
        own = WorkingSet(now=0.0, lease_now=0.0, lease_clock=CLOCK)
        sent: list[tuple[Any, ...]] = []
        # Another test's effect may have the explored one's name, and an undo of its own.
        ours = [spec for spec in declared_effects() if spec.name.startswith(f"{KEY} ")]
        try:
            with standing_still(parks=False), patch.object(task_module, "declared_effects", lambda: ours):
                first, second = (self._attempt(rows, own, number, sent) for number in (1, 2))
        except (Exception, EffectLogControl) as error:
            return Executed(len(sent), b"", f"an undo that nothing disturbs raises {type(error).__name__}")
        result = JsonCodec().encode(second)
        if first != second or len(sent) != keys_undone(result):
            return Executed(len(sent), result, "an undo's result does not say what it has sent")
        effect = rows.effect()
        data = effect and (effect.late_result if effect.state is EffectState.FAILED else effect.result)
        value = data and json.loads(data)
        recorded = ([stored_cents(rows)], value)
        if any(arguments != recorded[: len(arguments)] for arguments in sent):
            return Executed(len(sent), result, "an undo gets another result or argument than was recorded")
        return Executed(len(sent), result)

    def _attempt(self, rows: Rows, own: WorkingSet, number: int, sent: list[tuple[Any, ...]]) -> Any:
        """Return what the task returns, and add the arguments of each request to ``sent``."""
        task, child = undo_task(self._task), rows.undos[0]
        row = RunRow(UNDO, child.task, RunState.RUNNING, 0.0, attempt=number, owner="undoer")
        own.runs[UNDO] = replace(row, lease_expires=1.0, lease_clock=CLOCK)
        attempts = [AttemptRow(UNDO, number, "undoer", "", 0.0, None, None)]
        effects = [effect.copy() for effect in own.effects.values()]
        engine = FakeEngine()
        engine.store.rows = rows
        attempt = Attempt(
            Runtime(engine, JsonCodec(), Seals(), 1 << 20, lease=30.0, heartbeat=10.0),  # type: ignore[arg-type]
            StoredRun(row, child.args, 0.0, parent_id=RUN, attempts=attempts, effects=effects),
            task,
            lease=Lease(FakeOwner(), engine, float("inf")),
            make_call=lambda attempt, call: perform(Call(attempt, call)),
            host=None,
        )
        program = task.function()
        token, answer = place.set(attempt), None
        try:
            while True:
                op = program.send(answer)
                _record(engine, own)
                if isinstance(op, Commit):
                    answer = execute(own, op.command)
                elif isinstance(op, Recorded):
                    assert not op.is_pending()
                    answer = None
                else:
                    assert isinstance(op, Invoke), op
                    sent.append((*op.args, *op.kwargs.values()))
                    answer = None
        except StopIteration as end:
            _record(engine, own)
            return end.value
        finally:
            program.close()
            place.reset(token)

    @staticmethod
    def asks_for_a_person(rows: Rows) -> bool:
        """Whether ``show`` says so of a run whose undo has succeeded."""
        (undo,) = rows.undos
        row = RunRow(UNDO, undo.task, RunState.SUCCEEDED, 0.0)
        child = StoredRun(row, undo.args, 0.0, result=undo.result)
        log: Any = SimpleNamespace(codec=JsonCodec())
        return "needs a person" in undo_progress._outcome(log, rows.whole(), child)


def _record(engine: FakeEngine, own: WorkingSet) -> None:
    """Apply the outcomes that the attempt has handed in."""
    while engine.posted:
        engine.resolves.pop(0)([execute(own, engine.posted.pop(0))], None)
