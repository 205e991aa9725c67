"""Keeps the caller's context variables from a round's later attempts, and notices where they miss them."""

from __future__ import annotations

import contextlib
import pickle
import sys
from collections.abc import Iterable, Mapping
from contextvars import Context, ContextVar, copy_context
from importlib import import_module
from typing import Any

from effectlog._base.internals.context_reads import watching_reads
from effectlog._core import carried, context
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.execution.running_attempts import RunningAttempts
from effectlog.store.rows import StoredRun

_later: ContextVar[LostContext] = ContextVar("effectlog_later_attempt")
_CARRIED = ""
_UNWATCHED = ("effectlog", "decimal_context", "current_context")
"""Begins the names of our own variables, decimal's and OpenTelemetry's. Reads of them don't count."""


class LostContext:
    """The caller's variables, which a worker lacks, and the reads of them in the current round."""

    def __init__(self, task: TaskSpec) -> None:
        self._package = task.function.__module__.partition(".")[0]
        self._values = {one: value for one, value in copy_context().items() if _is_lost(one, value)}
        self.inherited = False
        """Whether later attempts get the variables all the same, to show what difference they make."""
        self.read: set[str] = set()
        self.read_in_effects: set[str] = set()
        """Those that the application's own code has read inside an effect's function."""

    def watched(self) -> contextlib.AbstractContextManager[None]:
        return watching_reads(self._note) if self._values else contextlib.nullcontext()

    def of_worker(self) -> Context:
        """Return a new context for a later attempt."""
        if self.inherited:
            return copy_context()
        empty = Context()
        empty.run(_later.set, self)
        return empty

    def _note(self, variable: ContextVar[Any], package: str, file: str) -> None:
        if variable in self._values and _later.get(None) is self and variable not in copy_context():
            self.read.add(variable.name)
            is_library = "-packages" in file or package in sys.stdlib_module_names
            if isinstance(context.place.get(), context.Request) and (
                package == self._package or not is_library
            ):
                self.read_in_effects.add(variable.name)

    def pickled(self) -> dict[tuple[str, str], bytes]:
        """Return the values that a child process can set, by the module and name of each variable."""
        places = {
            one: (module_name, name)
            for module_name, module in (list(sys.modules.items()) if self._values else ())
            for name, one in list(getattr(module, "__dict__", {}).items())
            if type(one) is ContextVar
        } | {one: (_CARRIED, name) for name, known in carried.declared.items() for one in known.variables}
        found = {}
        for variable, value in self._values.items():
            with contextlib.suppress(Exception):  # No module has the variable, or its value can't be pickled.
                found[places[variable]] = pickle.dumps(value)
        return found


def inherit(values: Mapping[tuple[str, str], bytes]) -> None:
    """Set the values of ``LostContext.pickled`` in a child process."""
    for (module, name), value in values.items():
        with contextlib.suppress(Exception):  # The child may be unable to import the module or the class.
            if module == _CARRIED:
                variable = carried.declared[name].variables[-1]
            else:
                variable = vars(import_module(module))[name]
            variable.set(pickle.loads(value))  # noqa: S301 - from its own parent


def _is_lost(variable: ContextVar[Any], value: object) -> bool:
    with contextlib.suppress(Exception):  # There is no default, or it can't be compared.
        if Context().run(variable.get) == value:
            return False
    return not variable.name.startswith(_UNWATCHED)


class LaterAttempts(RunningAttempts):
    """Executes attempts for ``log.run``. Only the first and its calls of ``once`` inherit the context."""

    lost: LostContext

    def start(self, run: StoredRun, task: TaskSpec, sent: float, *callers: Any) -> Any:
        running = [run, *(attempt.run for attempt in self.attempts)]
        if run.row.attempt == 1 and any(one.parent_id is None and one.row.attempt == 1 for one in running):
            return super().start(run, task, sent, *callers)
        return self.lost.of_worker().run(super().start, run, task, sent, *callers)


def lost_context(names: Iterable[str], what: str) -> str:
    """Describe the problem that these variables cause."""
    listed = " and ".join(map(repr, sorted(names)))
    return (
        f"a later attempt lacks the caller's context variable {listed}, as it would in a worker, so {what}: "
        "declare the variable with effectlog.carry, or set it up with EffectLog(around=) and pass the same "
        "around= to crash_matrix"
    )
