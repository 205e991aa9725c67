"""Finds a task whose new name or ``key=`` would miss the keys of its stored runs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from effectlog._base.printable import shown
from effectlog._core.decorators.spec import TaskSpec
from effectlog.store.sql.reads import SqlReads

Decode = Callable[[bytes], Any]


async def changed_key(store: SqlReads, task: TaskSpec, decode: Decode) -> str:
    """Describe the problem if the task's ``key=`` would find none of its latest runs. Otherwise return ""."""
    if task.key is None or not task.key.fields:
        return ""
    calls = [call for name in task.names for call in await _latest_calls(store, name, decode)]
    if not calls or any(task.key.may_give(*call) for call in calls):
        return ""
    return (
        f"the key= of task {task.name} fits none of its latest runs, such as the one with the key "
        f"{shown(calls[0][0])}. If key= has changed, a repeated call is refused or sends everything again: "
        "restore it while repeats can arrive"
    )


async def may_be_renamed(store: SqlReads, stored: str, task: TaskSpec, decode: Decode) -> bool:
    """Whether a stored task has keys that this one may give, and either its module or its parameters."""
    module = task.name.rpartition(".")[0]
    is_beside = module != "" and stored.rpartition(".")[0] == module
    for key, arguments in await _latest_calls(store, stored, decode):
        given = set(filter(str.isidentifier, arguments))
        is_alike = task.key and task.key.fields & given and given <= task.signature.parameters.keys()
        if (is_beside or is_alike) and (task.key is None or task.key.may_give(key, arguments)):
            return True
    return False


async def _latest_calls(store: SqlReads, task: str, decode: Decode) -> list[tuple[str, dict[str, Any]]]:
    return [(key, _arguments(data, decode)) for key, data in await store.latest_keys(task)]


def _arguments(data: bytes | None, decode: Decode) -> dict[str, Any]:
    with suppress(Exception):  # Without them, a key's fixed text can still be compared.
        return dict(decode(data)) if data else {}
    return {}
