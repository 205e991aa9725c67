"""Finds runs by a part of their id, and detects keys that only look like a stored one.

All run ids are scanned only if the input is not a complete id.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from contextlib import suppress

from effectlog._base.inputs import BLANKS, QUOTES, stray_character, visible
from effectlog._base.model import RUN_ID, MarkKind
from effectlog._base.printable import shell_word, shown
from effectlog._base.validation import LONGEST_NAME, is_storable
from effectlog._core.runs.find import MOST_NAMED, refuse_stray, some_of
from effectlog._core.runs.purged import Key
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.parsing import plain_dashes, read_id
from effectlog.errors import ActionRefused, ConfigurationError, RunNotFound
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredSummary

_SHORTEST = 4
"""Minimum length of a partial run id. Shorter input is more likely an order number."""
_CANDIDATES = 10_000


async def run_id_of(log: RunService, typed: str) -> str:
    """Return the id of the only run whose id starts or ends with ``typed``.

    Raises RunNotFound if no run matches. Raises ActionRefused, listing the candidates, if several runs match,
    if the input is too short, or if the input is also another run's key.
    """
    part = read_id(typed)
    if RUN_ID.fullmatch(part):
        return part
    if not part or not is_storable(typed) or "ids_with" not in log.engine.reads.native:
        return typed  # The caller will look up this id and report that it is missing.
    found = await ids_like(log, typed)
    if typed in found:
        return typed
    keyed = [run.row.id for run in await runs_keyed_like(log, typed, MOST_NAMED + 1)]
    as_key = f"; it is the key of run {some_of(keyed)}" if keyed else ""
    if not found:
        why = f"{as_key}: give that id, or use --key" if keyed else "; it may have been purged"
        raise RunNotFound(f"no run {typed} is stored here, and no id matches it in part{why}", run_id=typed)
    short = not may_name_a_run(typed)
    if len(found) == 1 and not short and keyed in ([], found):
        return found[0]
    whose = "several runs' ids:" if len(found) > 1 else "the id of run"
    advice = f"give at least {_SHORTEST} characters of the id" if short else "name more of the id"
    reason = f"{typed!r} is the beginning or end of {whose} {some_of(found)}{as_key}; {advice}"
    raise ActionRefused(reason, run_id=typed, reason=reason)


def may_name_a_run(typed: str) -> bool:
    """Whether the text has the form and minimum length of a partial run id."""
    return bool(re.fullmatch(f"[0-9a-f-]{{{_SHORTEST},}}", read_id(typed).replace("…", "")))


async def ids_like(log: RunService, typed: str) -> list[str]:
    """Return the run ids that start or end with ``typed``, in which ``…`` acts as a wildcard."""
    reads = log.engine.reads
    start, gap, end = read_id(typed).partition("…")
    if not (start or end):
        return []
    found = await log.engine.read(reads.ids_with(end or start, _CANDIDATES if gap else MOST_NAMED + 1))
    if not gap or len(found) == _CANDIDATES:  # Filtering a truncated list could hide an ambiguity.
        return found
    return [run_id for run_id in found if run_id.startswith(start) and run_id.endswith(end)]


async def check_key(log: RunService, typed: str | None, scopes: Sequence[str] = ()) -> None:
    """Raise ConfigurationError if a run key has a stray or look-alike character, and name it.

    A key that exactly matches a stored run's key is always accepted. ``scopes`` restricts the search to the
    runs of some tasks or of an event; by default all runs are searched.
    """
    if not typed or not is_storable(typed) or await _run_with(log, typed, scopes):
        return
    for other in await _keys_like(log, typed):
        if other != typed and (run_id := await _run_with(log, other, scopes)):
            raise _look_alike(typed, other, f"run {run_id} has")
    refuse_stray(typed, "no run has that exact key")


async def check_signal_key(log: RunService, run_id: str, typed: str) -> None:
    """Like ``check_key``, for a signal key: a run would never receive a signal sent to a look-alike key."""
    run = await log.stored(run_id)
    keys = [one.key for one in (run.row.waiting, *run.marks) if one and one.kind == MarkKind.SIGNAL]
    if typed in keys:
        return
    for other in keys:
        if visible(other) == visible(typed):
            raise _look_alike(typed, other, f"a signal of run {run_id} has")
    refuse_stray(typed, f"run {run_id} is not waiting for that exact key")


async def runs_keyed_like(log: RunService, typed: str, limit: int) -> list[StoredSummary]:
    """Return runs whose run key looks like ``typed``, at most ``limit`` per spelling."""
    filters = [RunFilter(idempotency_key=key, limit=limit) for key in await _keys_like(log, typed)]
    return [run for one in filters for run in await log.find(one)]


async def _keys_like(log: RunService, typed: str) -> list[str]:
    key = visible(typed)
    found = [typed, key, unicodedata.normalize("NFD", key), plain_dashes(key.strip(QUOTES))]
    if 0 < len(key) <= LONGEST_NAME:
        similar = await log.engine.read(log.engine.reads.keys_like(key, BLANKS))
        found += [other for other in similar if visible(other) == key]
    return list(dict.fromkeys(found))


async def _run_with(log: RunService, key: str, scopes: Sequence[str]) -> str | None:
    for run in await log.find(RunFilter(idempotency_key=key, limit=_CANDIDATES)):
        with suppress(RunNotFound):  # The run was purged after the search.
            if not scopes or (await log.stored(run.row.id)).scope in scopes:
                return run.row.id
    return next(iter(await Key(key, scopes).purged_runs(log)), None)


def _look_alike(typed: str, stored: str, owner: str) -> ConfigurationError:
    odd = typed if stray_character(typed) else stored
    cause = stray_character(odd) or "differs in its quotes, dashes or accents"
    return ConfigurationError(
        f"the key {shown(typed)} only looks like {shown(stored)}, which {owner}: {shown(odd)} {cause}. "
        f"Nothing was done; to name that key, write {shell_word(stored)}"
    )
