"""Notices a task whose stored name has changed with its module, and which has so lost its keys."""

from __future__ import annotations

import asyncio
import json

from effectlog._base.user_warnings import warn
from effectlog._core.decorators.registry import registered
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.engine.engine import Engine
from effectlog.errors import StoreError
from effectlog.store.rules.undo import PREFIX

_PATIENCE = 1.0
"""Seconds that a new run waits for the check. The caller's transaction may hold the only connection."""


def may_have_moved(stored: str, task: TaskSpec) -> bool:
    """Whether a stored task name ends in the same function name as this task's."""
    return stored.rpartition(".")[2] == task.name.rpartition(".")[2] and not stored.startswith(PREFIX)


class MovedTasks:
    """Checks each task once, before its first keyed run makes its name known to the store."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._checked: set[str] = set()
        self._checks: dict[str, asyncio.Task[None]] = {}

    def is_due(self, task: TaskSpec, key: str | None) -> bool:
        return key is not None and task.named_by_module and task.name not in self._checked

    async def check(self, task: TaskSpec) -> None:
        """Warn if the task seems to have moved. Never raises. Call this on the engine's loop."""
        if task.name not in self._checks and task.name not in self._checked:
            self._checks[task.name] = asyncio.create_task(self._compare(task))
        if (check := self._checks.get(task.name)) is not None:
            _, late = await asyncio.wait({check}, timeout=_PATIENCE)
            if late:
                self._checked.add(task.name)

    async def _compare(self, task: TaskSpec) -> None:
        stored: list[str] = []
        try:
            stored = await self._engine.read(self._engine.reads.task_names())
        except StoreError:
            return  # The next keyed run checks again.
        except Exception:  # noqa: S110 - a custom store's faulty read must not fail an enqueue
            pass
        finally:
            del self._checks[task.name]
        self._checked.add(task.name)
        declared = registered()
        old = [name for name in stored if may_have_moved(name, task) and name not in declared]
        if old and set(task.names).isdisjoint(stored):
            warn(
                f"task {task.name} is new to the store, which has runs of {', '.join(old)}. If the function "
                "was moved, it has lost those runs and their run keys, so a repeated key runs "
                f"again: add aliases={json.dumps(old, ensure_ascii=False)} to its @durable_task. If it is "
                "another task, give it a name=",
                task.function,
                task=task.name,
            )
