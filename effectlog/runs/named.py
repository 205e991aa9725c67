"""Find runs and tasks by key, partial id or name, and report missing or ambiguous matches.

All run ids or task names are scanned only if the input is not a complete id or name.
"""

from __future__ import annotations

import difflib
import re
import unicodedata
from contextlib import suppress
from typing import TYPE_CHECKING

from effectlog.decorators.registry import registered
from effectlog.errors import ActionRefused, ConfigurationError, RunNotFound
from effectlog.inputs.text import BLANKS, QUOTES, plain_dashes, read_id, stray_character, visible
from effectlog.model import MarkKind
from effectlog.printable import shell_word, shown
from effectlog.store.protocol import ListsKeys, ListsNames, RunFilter
from effectlog.validation import LONGEST_NAME, is_storable

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary

RUN_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_SHOWN = 5
"""Maximum number of runs or tasks named in a message."""
_SHORTEST = 4
"""Minimum length of a partial run id. Shorter input is more likely an order number."""
_CANDIDATES = 10_000


async def run_id_of(log: RunService, typed: str) -> str:
    """Return the id of the only run whose id starts or ends with ``typed``.

    Raises RunNotFound if no run matches. Raises ActionRefused, listing the candidates, if several runs match,
    if the input is too short, or if the input is also another run's idempotency key.
    """
    part = read_id(typed)
    if RUN_ID.fullmatch(part):
        return part
    if not part or not is_storable(typed) or not isinstance(log.engine.store, ListsNames):
        return typed  # The caller will look up this id and report that it is missing.
    found = await ids_like(log, typed)
    if typed in found:
        return typed
    keyed = [run.row.id for run in await runs_keyed_like(log, typed, _SHOWN + 1)]
    as_key = f"; it is the idempotency key of run {_some(keyed)}" if keyed else ""
    if not found:
        why = f"{as_key}: give that id" if keyed else "; it may have been purged"
        raise RunNotFound(f"no run {typed} is stored here, and no id matches it in part{why}", run_id=typed)
    short = not may_name_a_run(typed)
    if len(found) == 1 and not short and keyed in ([], found):
        return found[0]
    whose = "several runs' ids:" if len(found) > 1 else "the id of run"
    advice = f"give at least {_SHORTEST} characters of the id" if short else "name more of the id"
    reason = f"{typed!r} is the beginning or end of {whose} {_some(found)}{as_key}; {advice}"
    raise ActionRefused(reason, run_id=typed, reason=reason)


def may_name_a_run(typed: str) -> bool:
    """Whether the text has the form and minimum length of a partial run id."""
    return bool(re.fullmatch(f"[0-9a-f-]{{{_SHORTEST},}}", read_id(typed).replace("…", "")))


async def ids_like(log: RunService, typed: str) -> list[str]:
    """Return the run ids that start or end with ``typed``, in which ``…`` acts as a wildcard."""
    store = log.engine.store
    start, gap, end = read_id(typed).partition("…")
    if not isinstance(store, ListsNames) or not (start or end):
        return []
    found = await log.engine.read(store.ids_with(end or start, _CANDIDATES if gap else _SHOWN + 1))
    if not gap or len(found) == _CANDIDATES:  # Filtering a truncated list could hide an ambiguity.
        return found
    return [run_id for run_id in found if run_id.startswith(start) and run_id.endswith(end)]


async def check_key(log: RunService, typed: str | None, scopes: Sequence[str] = ()) -> None:
    """Raise ConfigurationError if an idempotency key has a stray or look-alike character, and name it.

    A key that exactly matches a stored run's key is always accepted. ``scopes`` restricts the search to the
    runs of some tasks or of an event; by default all runs are searched.
    """
    if not typed or not is_storable(typed) or await _run_with(log, typed, scopes):
        return
    for other in await _keys_like(log, typed):
        if other != typed and (run_id := await _run_with(log, other, scopes)):
            raise _look_alike(typed, other, f"run {run_id} has")
    _refuse_stray(typed, "no run has that exact key")


async def check_signal_key(log: RunService, run_id: str, typed: str) -> None:
    """Like ``check_key``, for a signal key: a run would never receive a signal sent to a look-alike key."""
    run = await log.stored(run_id)
    keys = [one.key for one in (run.row.waiting, *run.marks) if one and one.kind == MarkKind.SIGNAL]
    if typed in keys:
        return
    for other in keys:
        if visible(other) == visible(typed):
            raise _look_alike(typed, other, f"a signal of run {run_id} has")
    _refuse_stray(typed, f"run {run_id} is not waiting for that exact key")


async def runs_keyed_like(log: RunService, typed: str, limit: int) -> list[StoredSummary]:
    """Return runs whose idempotency key looks like ``typed``, at most ``limit`` per spelling."""
    filters = [RunFilter(idempotency_key=key, limit=limit) for key in await _keys_like(log, typed)]
    return [run for one in filters for run in await log.find(one)]


async def _keys_like(log: RunService, typed: str) -> list[str]:
    store, key = log.engine.store, visible(typed)
    found = [typed, key, unicodedata.normalize("NFD", key), plain_dashes(key.strip(QUOTES))]
    if 0 < len(key) <= LONGEST_NAME and isinstance(store, ListsKeys):
        found += [
            other for other in await log.engine.read(store.keys_like(key, BLANKS)) if visible(other) == key
        ]
    return list(dict.fromkeys(found))


async def _run_with(log: RunService, key: str, scopes: Sequence[str]) -> str | None:
    for run in await log.find(RunFilter(idempotency_key=key, limit=_CANDIDATES)):
        with suppress(RunNotFound):  # The run was purged after the search.
            if not scopes or (await log.stored(run.row.id)).scope in scopes:
                return run.row.id
    return None


def _look_alike(typed: str, stored: str, owner: str) -> ConfigurationError:
    odd = typed if stray_character(typed) else stored
    cause = stray_character(odd) or "differs in its quotes, dashes or accents"
    return ConfigurationError(
        f"the key {shown(typed)} only looks like {shown(stored)}, which {owner}: {shown(odd)} {cause}. "
        f"Nothing was done; to name that key, write {shell_word(stored)}"
    )


def _refuse_stray(typed: str, fact: str) -> None:
    if stray := stray_character(typed):
        advice = f"write {shell_word(visible(typed))}" if visible(typed) else "give a key that isn't blank"
        raise ConfigurationError(f"the key {shown(typed)} {stray}, and {fact}. Nothing was done; {advice}")


async def run_id_by_key(log: RunService, tasks: Sequence[str], key: str) -> str:
    """Return the id of a task's run with this idempotency key. ``tasks`` lists the task's names.

    An enqueued run takes precedence over a run that ``emit`` created with the same key. Raises RunNotFound.
    """
    found = [
        run.row.id for task in tasks for run in await log.find(RunFilter(task=task, idempotency_key=key))
    ]
    if not found:
        why = await unknown_task(log, tasks[0]) or "the run may have been purged, or was never created"
        raise RunNotFound(
            f"no run of {tasks[0]} has the idempotency key {key!r}; {why}",
            task=tasks[0],
            idempotency_key=key,
        )
    if len(found) > 1:
        scopes = {f"task:{task}" for task in tasks}
        own = [run_id for run_id in found if (await log.stored(run_id)).scope in scopes]
        found = own or found
    return found[0]


async def unknown_task(log: RunService, name: str) -> str | None:
    """Return a warning if no run, worker or local declaration has this task name; otherwise None."""
    store = log.engine.store
    if not is_storable(name) or await log.find(RunFilter(task=name, limit=1)):
        return None
    known = {task for worker in await log.engine.read(store.workers()) for task in worker.tasks}
    known |= set(registered())
    if name in known:
        return None
    if isinstance(store, ListsNames):
        known |= set(await log.engine.read(store.task_names()))
    near = _near(name, known)
    advice = f"did you mean {_some(near)}?" if near else f"known tasks: {_some(sorted(known)) or 'none'}"
    return f"no run and no worker knows a task {name!r}; {advice}"


def _near(name: str, known: Iterable[str]) -> list[str]:
    """Return the known task names that have the same unqualified name or a similar spelling."""
    last = {task: task.rpartition(".")[2] for task in known}
    same = [task for task in last if last[task] == name.rpartition(".")[2]]
    alike = difflib.get_close_matches(name, last, n=_SHOWN)
    mistyped = difflib.get_close_matches(name.rpartition(".")[2], set(last.values()), n=_SHOWN, cutoff=0.8)
    return list(
        dict.fromkeys([*sorted(same), *alike, *sorted(task for task in last if last[task] in mistyped)])
    )


def _some(names: list[str]) -> str:
    return ", ".join(names[:_SHOWN]) + (", …" if len(names) > _SHOWN else "")
