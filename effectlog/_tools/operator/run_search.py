"""Finds runs by a part of their key or id, and detects keys that only look like a stored one."""

from __future__ import annotations

import re
import time
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from effectlog._base.inputs import BLANKS, QUOTES, stray_character, visible
from effectlog._base.model import RUN_ID, MarkKind
from effectlog._base.printable import shell_word, shown
from effectlog._base.validation import LONGEST_NAME, is_storable
from effectlog._core.runs.find import MOST_NAMED, refuse_stray, some_of
from effectlog._core.runs.purged import Key, kept_keys
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.parsing import plain_dashes, read_id
from effectlog._tools.operator.run_keys import keyed
from effectlog.errors import ActionRefused, ConfigurationError, RunNotFound
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredSummary

_SHORTEST = 4
"""Minimum length of a partial run id. Shorter input is more likely an order number."""
_LISTED = 8
"""The length of the partial ids in tables. A shorter number is taken for an order number."""
_CANDIDATES = 10_000
_SECONDS = 2.0
"""How long a search goes on to older runs."""


class Matches(NamedTuple):
    """The runs that have a text in their key or at an end of their id. Each map is from run id to key."""

    keys: dict[str, str]
    ids: list[str]
    purged: dict[str, str]
    before: str | None
    """Where to go on, unless the search has reached the oldest run."""
    cut_short: bool = False


async def matches_of(
    log: RunService, typed: str, most: int, before: str | None = None, *, brief: bool = False
) -> Matches:
    """Search the runs from the newest, until ``most`` keys match or the time is up.

    A key matches if it contains each word of the text. A ``brief`` search reads only the newest runs.
    """
    words, found = [*map(folded, visible(typed).removeprefix("#").split())], Matches({}, [], {}, None)
    if not (words and len(typed) <= LONGEST_NAME and is_storable(typed)):
        return found
    ends = time.monotonic() + (0 if brief else _SECONDS)
    # The stores know only the case of ASCII letters, so they select by those and the digits, and we decide.
    pattern = "%".join(["", *re.findall("[A-Za-z0-9]+", visible(typed)), ""]).lower()
    if before is None:
        kept = await kept_keys(log, "key", _spellings(typed)) | await kept_keys(log, "pattern", [pattern])
        gone = ((one, key) for (_, key), row in kept.items() if _has_all(key, words) for one in row.ended)
        found.purged.update(islice(gone, most))
    as_id = read_id(typed) if may_name_a_run(typed) else None
    while True:
        runs, before = await log.engine.read(log.engine.reads.runs_like(pattern, before))
        for run_id, key in runs:
            if key and _has_all(key, words):
                found.keys[run_id] = key
            elif as_id and len(found.ids) < most and _has_end(run_id, as_id):
                found.ids.append(run_id)
            if len(found.keys) == most:
                return found._replace(before=run_id)
        if before is None or time.monotonic() >= ends:
            return found._replace(before=before, cut_short=before is not None)


def folded(key: str) -> str:
    """Return a key without what people type differently: case, blanks, and the kind of dash."""
    return "".join(plain_dashes(visible(key)).casefold().split())


def _has_all(key: str, words: list[str]) -> bool:
    text = folded(key)
    return all(word in text for word in words)


async def run_id_of(log: RunService, typed: str) -> str:
    """Return the id of the only run whose id starts or ends with ``typed``.

    Raises RunNotFound if no run matches. Raises ActionRefused, listing the candidates, if several runs match,
    if the input is too short, or if it may be an order number: a short number, or in another run's key.
    """
    part = read_id(typed)
    if RUN_ID.fullmatch(part):
        return part
    if not part.strip("…") or not is_storable(typed) or "ids_with" not in log.engine.reads.native:
        return typed  # The caller will look up this id and report that it is missing.
    start, gap, end = part.partition("…")
    read = log.engine.reads.ids_with
    found = await log.engine.read(read(end or start, _CANDIDATES if gap else MOST_NAMED + 1))
    if typed in found:
        return typed
    if gap and len(found) < _CANDIDATES:  # Filtering a truncated list could hide an ambiguity.
        found = [run_id for run_id in found if _has_end(run_id, part)]
    # An id from a table shouldn't wait for a search. An order's number is hardly ever as long, and in hex.
    matches = await matches_of(log, part, 100, brief=len(part) >= _LISTED and not part.isdigit())
    whole = {run.row.id: run.idempotency_key for run in await runs_keyed_like(log, typed, MOST_NAMED + 1)}
    others = [
        f"{shown(key)} of run {run_id}"
        for run_id, key in (whole | matches.keys | matches.purged).items()
        # The key of an undo or an ``on_dead=`` run has its cause's id.
        if not any(one == run_id or one in (key or "") for one in found)
    ]
    as_key = f"; it is in the key {some_of(others)}" if others else ""
    if not found:
        why = f"{as_key}: give that id, or use --key" if others else "; it may have been purged"
        raise RunNotFound(f"no run {typed} is stored here, and no id matches it in part{why}", run_id=typed)
    if len(found) == 1 and not others and is_surely_an_id(typed, matches):
        return found[0]
    whose = "several runs' ids:" if len(found) > 1 else "the id of run"
    why = as_key or ("" if len(found) > 1 else "; it may be an order number")
    advice = "Nothing was done; give the run's whole id, or use --key"
    named = some_of(await keyed(log, *found[: MOST_NAMED + 1]))
    reason = f"{typed!r} is the beginning or end of {whose} {named}{why}. {advice}"
    raise ActionRefused(reason, run_id=typed, reason=reason)


def may_name_a_run(typed: str) -> bool:
    """Whether the text has the form and minimum length of a partial run id."""
    return bool(re.fullmatch(f"[0-9a-f-]{{{_SHORTEST},}}", read_id(typed).replace("…", "")))


def is_surely_an_id(typed: str, matches: Matches) -> bool:
    """Whether the text can't be the number of an order that has no run, or that the search didn't reach."""
    part = read_id(typed)
    doubtful = len(part) < _LISTED and "…" not in part and (part.isdigit() or matches.before)
    return may_name_a_run(typed) and not doubtful


def _has_end(run_id: str, part: str) -> bool:
    start, gap, end = part.partition("…")
    if gap:
        return run_id.startswith(start) and run_id.endswith(end)
    return run_id.startswith(part) or run_id.endswith(part)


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
    """Return runs whose run key looks like ``typed``, at most ``limit`` per spelling. Scans nothing."""
    filters = [RunFilter(idempotency_key=key, limit=limit) for key in _spellings(typed)]
    return [run for one in filters for run in await log.find(one)]


def _spellings(typed: str) -> list[str]:
    key = visible(typed)
    found = [typed, key, unicodedata.normalize("NFD", key), plain_dashes(key.strip(QUOTES))]
    return list(dict.fromkeys([*found, *(key + blank for blank in " \r\n")]))


async def _keys_like(log: RunService, typed: str) -> list[str]:
    key, found = visible(typed), _spellings(typed)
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
