"""Refuses the repeat of a run that its task no longer finds, because its name or its ``key=`` has changed.

A task's first keyed call in a log reads where its earlier runs may be. Usually that is nowhere, and later
calls read nothing. Otherwise each call looks there for its own run, so that new work always goes on.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from effectlog._base.printable import shown
from effectlog._core.attempt.body import retrieve_exception
from effectlog._core.carried import COMPARED_AS
from effectlog._core.decorators.functions import short_name
from effectlog._core.decorators.registry import registered
from effectlog._core.decorators.spec import Annotation, TaskSpec
from effectlog._core.decorators.stored_arguments import differing_parameters
from effectlog._core.decorators.task import with_defaults
from effectlog._core.engine.runtime import Runtime
from effectlog._core.keys import KeyTemplate
from effectlog._core.keys.earlier_templates import arguments_in, template_of
from effectlog.codec.json_codec import plain_members
from effectlog.errors import KeyTemplateError
from effectlog.store.commands import CreateRuns
from effectlog.store.rules.kept_keys import to_compare
from effectlog.store.rules.undo import PREFIX
from effectlog.store.working_set import KeyRow

CHOSEN = f"{COMPARED_AS}effectlog:chosen"
"""A name among a key's fingerprints: its caller has chosen it, in place of the key that ``key=`` gives.

No call has such a carried value, so no build compares it.
"""
_PATIENCE = 1.0
"""Seconds that the check gets inside a caller's transaction, which may hold a pooler's only connection."""
_TEMPLATES = 4
"""How many earlier templates are tried. Each costs a read in every call."""
_FUNCTION = re.compile(r"([^.]+\.<locals>\.)*[^.]*$")

type NewCall = tuple[CreateRuns, Mapping[str, Any]]
"""A call's command, and the arguments that it was given."""


class _Former(NamedTuple):
    """Where a task's earlier runs may be, apart from its names and its ``key=``."""

    names: Sequence[str]
    templates: Sequence[KeyTemplate]


def may_have_moved(stored: str, task: TaskSpec) -> bool:
    """Whether a stored name ends in the task's function name. A local one includes the function around it."""
    theirs, own = (_FUNCTION.search(name) for name in (stored, task.name))
    return bool(theirs and own and theirs[0] == own[0]) and not stored.startswith(PREFIX)


def is_chosen(task: TaskSpec, key: str, arguments: Mapping[str, Any]) -> bool:
    """Whether the task has a template, which gives another key for these arguments."""
    return _has_template(task) and _rendered(task.key, task, arguments) != key


class MovedTasks:
    """The check of one log."""

    def __init__(self, runtime: Runtime) -> None:
        self._engine, self._seals = runtime.engine, runtime.seals
        self._store: Any = runtime.engine.store
        # Every copy of a declaration shares its ``accepts``, and a task that is declared again has another.
        self._former: WeakKeyDictionary[Annotation, _Former] = WeakKeyDictionary()
        self._searches: dict[Annotation, asyncio.Task[_Former]] = {}

    def is_due(self, task: TaskSpec, key: str | None) -> bool:
        """Whether ``problem`` has anything to read."""
        if key is None or not hasattr(self._store, "sample_keys"):
            return False
        former = self._former.get(task.accepts)
        return any(former) if former is not None else _may_be_renamed(task) or _has_template(task)

    async def problem(self, task: TaskSpec, calls: Sequence[NewCall], *, in_transaction: bool = False) -> str:
        """Say why one of the runs must not be made, or return "". Call this on the engine's loop."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_PATIENCE if in_transaction else None):
                former = await self._known(task)
                for command, arguments in calls:
                    key = command.idempotency_key or ""
                    found = await self._moved(task, former, key) or await self._rekeyed(
                        task, former, command, arguments
                    )
                    if found and not await self._keys(task.names, key):
                        return f"no run of {task.name} was made, because {found}"
        return ""

    # --- Where earlier runs may be --------------------------------------------------------------------------

    async def _known(self, task: TaskSpec) -> _Former:
        if (former := self._former.get(task.accepts)) is not None:
            return former
        if task.accepts not in self._searches:  # Concurrent first calls share the reads.
            search = self._searches[task.accepts] = asyncio.create_task(self._search(task))
            search.add_done_callback(retrieve_exception)
        return await asyncio.shield(self._searches[task.accepts])

    async def _search(self, task: TaskSpec) -> _Former:
        try:
            names = await self._former_names(task) if _may_be_renamed(task) else []
            templates = await self._former_templates(task) if _has_template(task) else []
            return self._former.setdefault(task.accepts, _Former(names, templates))
        finally:
            del self._searches[task.accepts]

    async def _former_names(self, task: TaskSpec) -> list[str]:
        """Return the undeclared tasks that have this one's function name, or were in its module."""
        gone = sorted(set(await self._store.task_names()) - registered().keys() - set(task.names))
        if not task.named_by_module:
            return [name for name in gone if name == task.default_name]
        module = task.name.rpartition(".")[0]
        return [name for name in gone if may_have_moved(name, task) or name.rpartition(".")[0] == module]

    async def _former_templates(self, task: TaskSpec) -> list[KeyTemplate]:
        """Return the templates of the sampled keys that today's can't have given."""
        found = Counter[str]()
        for name in task.names:
            found.update(self._templates_in(task, await self._store.sample_keys(name)))
        # Keys that each need a template of their own have a part that is no argument, such as a random id.
        least = 2 if len(found) > _TEMPLATES else 1
        templates = []
        for text in (text for text, count in found.most_common(_TEMPLATES) if count >= least):
            with suppress(KeyTemplateError):  # A parameter is gone, so no call has equal arguments.
                templates.append(KeyTemplate(text, template_of, task.signature.parameters))
        return templates

    def _templates_in(
        self, task: TaskSpec, samples: Sequence[tuple[str, KeyRow, bytes | None]]
    ) -> Iterator[str]:
        assert task.key is not None  # noqa: S101 - it has a template
        for key, row, data in samples:
            if CHOSEN in (stored := json.loads(row.fingerprints)):
                continue
            # The user's codec and constructors may block, so the engine's loop calls neither.
            try:
                arguments = plain_members(data or b"")
            except Exception:
                arguments = arguments_in(key, stored, row.run_ids[0], self._seals)
            if not task.key.may_give(key, arguments):
                yield from filter(None, [template_of(key, arguments, task.key.fields)])

    # --- Whether a call has a run there ---------------------------------------------------------------------

    async def _keys(self, names: Sequence[str], key: str) -> list[KeyRow]:
        return list(await self._store.kept_keys([f"task:{name}" for name in names], key))

    async def _moved(self, task: TaskSpec, former: _Former, key: str) -> str:
        for name in former.names:
            if await self._keys([name], key) and name not in registered():  # It may be imported later.
                aliases = json.dumps([*task.declared_aliases, name], ensure_ascii=False)
                is_other = f"name={json.dumps(task.name)}" if task.declared_aliases else "aliases=[]"
                return (
                    f"task {name} has a run with the key {shown(key)}, and isn't declared here. If that is "
                    "this task's earlier name, the call would send everything again: give its @durable_task "
                    f"aliases={aliases}. If it is another task, give this one {is_other}"
                )
        return ""

    async def _rekeyed(
        self, task: TaskSpec, former: _Former, command: CreateRuns, arguments: Mapping[str, Any]
    ) -> str:
        for template in () if CHOSEN in command.fingerprints else former.templates:
            old = _rendered(template, task, arguments)
            for row in await self._keys(task.names, old) if old else ():
                stored = json.loads(to_compare(row))  # None once the run is erased.
                if stored is None or not (
                    CHOSEN in stored
                    or differing_parameters(task, stored, command.compared, row.run_ids[0], self._seals)
                ):
                    return (
                        f"its key= has changed, and these arguments have a run under the key {shown(old)}. "
                        "The call would send everything again. Restore key=, or reach that run by "
                        f"{short_name(task.function)}.once(OLD_KEY, ...). Only if all such calls are new "
                        "work, write key= as a callable, which isn't checked"
                    )
        return ""


def _may_be_renamed(task: TaskSpec) -> bool:
    if task.is_new:
        return False
    if task.named_by_module:
        return True
    # Its ``name=`` may be new. Without a template, that rare case would be the only reason for a read.
    return _has_template(task) and not task.declared_aliases and task.name != task.default_name


def _has_template(task: TaskSpec) -> bool:
    return task.key is not None and bool(task.key.fields)


def _rendered(template: KeyTemplate | None, task: TaskSpec, arguments: Mapping[str, Any]) -> str:
    """Return the template's key for a call, or "" if it gives none."""
    assert template is not None  # noqa: S101 - the callers have checked that
    with suppress(KeyTemplateError):
        return template.render(with_defaults(task, arguments), (), {})
    return ""
