"""Warns of a run key that lacks its id, and of a task that has lost its keys by a new name or ``key=``."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from effectlog._base.printable import shown
from effectlog._base.user_warnings import warn, without_keys
from effectlog._core.decorators.registry import registered
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.engine.engine import Engine
from effectlog._core.engine.runtime import Runtime
from effectlog.codec.json_codec import plain_members
from effectlog.errors import StoreError
from effectlog.store.commands import CreateRuns
from effectlog.store.rules.undo import PREFIX

_PATIENCE = 1.0
"""Seconds that a new run waits for the check. The caller's transaction may hold the only connection."""
_NONE = re.compile(r"(?<![A-Za-z0-9])None(?![A-Za-z0-9])")


def check_repeat(runtime: Runtime, command: CreateRuns, run_id: str, task: TaskSpec | None) -> None:
    """Warn of a repeated key that the caller has built from None. A template checks its own fields."""
    key, template = command.idempotency_key or "", task.key if task else None
    if not _NONE.search(key) or (template and template.fields and template.may_give(key, {})):
        return
    if runtime.is_first("none-in-key", command.scope):
        warn(
            "none-in-key",
            f"a run key of {command.scope} has the part None, and belongs to run {run_id} already, so this call "
            "counts as a repeat. If an id is missing, refuse such calls. If it is optional, filter this warning",
            task.function if task else None,
        )


def may_have_moved(stored: str, task: TaskSpec) -> bool:
    """Whether a stored task name ends in the same function name as this task's."""
    return stored.rpartition(".")[2] == task.name.rpartition(".")[2] and not stored.startswith(PREFIX)


Decode = Callable[[bytes], Any]


async def changed_key(store: Any, task: TaskSpec, decode: Decode) -> str:
    """Describe the problem if the task's ``key=`` would find none of its latest runs. Otherwise return ""."""
    if task.key is None or not task.key.fields:
        return ""
    calls = [call for name in task.names for call in await _latest_calls(store, name, decode)]
    if not calls or any(task.key.may_give(*call) for call in calls):
        return ""
    return (
        f"the key= of task {task.name} fits none of its latest runs, such as the one with the key "
        f"{shown(calls[0][0])}. If key= has changed, a repeated call sends everything again: restore it "
        "while repeats can arrive"
    )


async def may_be_renamed(store: Any, stored: str, task: TaskSpec, decode: Decode) -> bool:
    """Whether a stored task has keys that this one may give, and either its module or its parameters."""
    module = task.name.rpartition(".")[0]
    is_beside = module != "" and stored.rpartition(".")[0] == module
    for key, arguments in await _latest_calls(store, stored, decode):
        given = set(filter(str.isidentifier, arguments))
        is_alike = task.key and task.key.fields & given and given <= task.signature.parameters.keys()
        if (is_beside or is_alike) and (task.key is None or task.key.may_give(key, arguments)):
            return True
    return False


async def _latest_calls(store: Any, task: str, decode: Decode) -> list[tuple[str, dict[str, Any]]]:
    rows = await store.latest_keys(task) if hasattr(store, "latest_keys") else []
    return [(key, _arguments(data, decode)) for key, data in rows]


def _arguments(data: bytes, decode: Decode) -> dict[str, Any]:
    with suppress(Exception):  # Without them, a key's fixed text can still be compared.
        return dict(decode(data)) if data else {}
    return {}


class MovedTasks:
    """Checks each task once, before its first keyed run makes its name known to the store."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._checked: set[str] = set()
        self._checks: dict[str, asyncio.Task[None]] = {}

    def is_due(self, task: TaskSpec, key: str | None) -> bool:
        if key is None or task.name in self._checked:
            return False
        return task.named_by_module or bool(task.key and task.key.fields)

    async def check(self, task: TaskSpec, command: CreateRuns) -> None:
        """Warn if the task seems to have lost its keys. Never raises. Call this on the engine's loop."""
        if task.name not in self._checks and task.name not in self._checked:
            self._checks[task.name] = asyncio.create_task(self._compare(task, command))
        if (check := self._checks.get(task.name)) is not None:
            _, late = await asyncio.wait({check}, timeout=_PATIENCE)
            if late:
                self._checked.add(task.name)

    async def _compare(self, task: TaskSpec, command: CreateRuns) -> None:
        try:
            if problem := await self._engine.read(self._problem(task, command)):
                warn("moved-task", without_keys(problem), task.function, task=task.name)
        except StoreError:
            return  # The next keyed run checks again.
        except Exception:  # noqa: S110 - a custom store's faulty read must not fail an enqueue
            pass
        finally:
            del self._checks[task.name]
        self._checked.add(task.name)

    async def _problem(self, task: TaskSpec, command: CreateRuns) -> str:
        # The user's codec and constructors may block, so the engine's loop reads only plain values.
        store, stored = self._engine.store, await self._engine.reads.task_names()
        if not set(task.names).isdisjoint(stored):
            own = command.idempotency_key or "", _arguments(command.runs[0].args, plain_members)
            by_template = task.key is not None and task.key.may_give(*own)  # A caller may give any key.
            return await changed_key(store, task, plain_members) if by_template else ""
        declared = registered()
        gone = [name for name in stored if name not in declared and not name.startswith(PREFIX)]
        old = [name for name in gone if task.named_by_module and may_have_moved(name, task)]
        old = old or [name for name in gone if await may_be_renamed(store, name, task, plain_members)]
        if not old:
            return ""
        return (
            f"task {task.name} is new to the store, which has runs of {', '.join(old)}. If it was moved or "
            f"renamed, add aliases={json.dumps(old, ensure_ascii=False)} to its @durable_task. If it is another "
            "task, do nothing"
        )
