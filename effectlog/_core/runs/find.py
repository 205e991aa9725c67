"""Finds runs by key, task or filter, and loads the records of a list."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import fields
from datetime import datetime, timedelta
from functools import partial
from typing import Any, TypedDict

from effectlog._base.error_info import type_name
from effectlog._base.inputs import stray_character, visible
from effectlog._base.model import RUN_ID, RunRecord, RunState, RunSummary, error_path
from effectlog._base.printable import shell_word, shown
from effectlog._base.validation import is_storable
from effectlog._core import carried
from effectlog._core.decorators.registry import registered
from effectlog._core.decorators.task import Task, spec_of
from effectlog._core.runs.callers_thread import callers_schema
from effectlog._core.runs.purged import key_of_task
from effectlog._core.runs.records import run_record, summary_fields
from effectlog._core.runs.send import not_found
from effectlog._core.runs.service import RunService
from effectlog._core.worker.worker_status import order_of
from effectlog.clock import SystemClock, utc
from effectlog.codec import tenants
from effectlog.errors import ConfigurationError, RunNotFound
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredRun, StoredSummary
from effectlog.store.rules.undo import PREFIX

Whole = Callable[[], RunRecord]


# --- Ids, keys and names ------------------------------------------------------------------------------------
# All task names are scanned only if the input is not a complete name.

MOST_NAMED = 5
"""Maximum number of runs or tasks named in a message."""


async def check_correlation(log: RunService, typed: str | None) -> None:
    """Refuse a correlation id with stray whitespace, unless a run has exactly that id."""
    if typed and stray_character(typed) and not await log.find(RunFilter(correlation_id=typed, limit=1)):
        refuse_stray(typed, "no run has that exact id", "correlation id")


def refuse_stray(typed: str, fact: str, noun: str = "key") -> None:
    if stray := stray_character(typed):
        advice = (
            f"write {shell_word(visible(typed))}" if visible(typed) else f"give a {noun} that isn't blank"
        )
        raise ConfigurationError(f"the {noun} {shown(typed)} {stray}, and {fact}. Nothing was done; {advice}")


async def run_id_by_key(log: RunService, tasks: Sequence[str], key: str) -> str:
    """Return the id of a task's run with this run key. ``tasks`` lists the task's names.

    An enqueued run takes precedence over a run that ``emit`` created with the same key. Raises RunNotFound.
    """
    found = [
        run.row.id for task in tasks for run in await log.find(RunFilter(task=task, idempotency_key=key))
    ]
    if not found:
        kept = key_of_task(key, tasks)
        for run_id, (task, state) in (await kept.purged_runs(log)).items():
            if task in tasks:
                raise kept.error(run_id, task, state)
        why = await unknown_task(log, tasks[0]) or "the run may have been purged, or was never created"
        raise RunNotFound(
            f"no run of {tasks[0]} has the run key {key!r}; {why}", task=tasks[0], idempotency_key=key
        )
    if len(found) > 1:
        scopes = {f"task:{task}" for task in tasks}
        own = [run_id for run_id in found if (await log.stored(run_id)).scope in scopes]
        found = own or found
    if tenants.is_tenant(own_schema := await callers_schema()):
        values = carried.decoded((await log.stored(found[0])).carried, log.codec)
        if any(tenants.is_tenant(one) and one != own_schema for one in values.get(carried.SCHEMA, ())):
            problem = f"the run of {tasks[0]} with the run key {key!r} belongs to another tenant"
            raise RunNotFound(problem, task=tasks[0], idempotency_key=key)
    return found[0]


async def unknown_task(log: RunService, name: str) -> str | None:
    """Return a warning if no run, worker or local declaration has this task name; otherwise None."""
    store = log.engine.store
    if not is_storable(name) or await log.find(RunFilter(task=name, limit=1)):
        return None
    workers = await log.engine.read(store.workers())
    known = {task for worker in workers for task in (*worker.tasks, *order_of(worker).queue)}
    known |= set(registered())
    if name in known:
        return None
    known = {task for task in known if not task.startswith(PREFIX)}
    known |= set(await log.engine.read(log.engine.reads.task_names()))
    near = _near(name, known)
    advice = f"did you mean {some_of(near)}?" if near else f"known tasks: {some_of(sorted(known)) or 'none'}"
    return f"no run and no worker knows a task {name!r}; {advice}"


def _near(name: str, known: Iterable[str]) -> list[str]:
    """Return the known task names that have the same unqualified name or a similar spelling."""
    last = {task: task.rpartition(".")[2] for task in known}
    same = [task for task in last if last[task] == name.rpartition(".")[2]]
    alike = difflib.get_close_matches(name, last, n=MOST_NAMED)
    mistyped = difflib.get_close_matches(
        name.rpartition(".")[2], set(last.values()), n=MOST_NAMED, cutoff=0.8
    )
    return list(
        dict.fromkeys([*sorted(same), *alike, *sorted(task for task in last if last[task] in mistyped)])
    )


def some_of(names: list[str]) -> str:
    return ", ".join(names[:MOST_NAMED]) + (", …" if len(names) > MOST_NAMED else "")


# --- Run filters --------------------------------------------------------------------------------------------


class RunFilters(TypedDict, total=False):
    """Filters that select runs. A run must match every filter that is not None.

    ``state`` is a ``RunState`` or its name. ``task`` is a task or its stored name. ``idempotency_key``,
    ``correlation_id`` and ``parent_id`` match exactly. ``error`` is an exception class, its path
    (``"shop.CardDeclined"``) or its bare name. ``message`` matches the error message, ignoring numbers and
    ids. ``since`` (inclusive) and ``until`` (exclusive) bound the creation time; each is a timezone-aware
    datetime or a timedelta before now. An address as ``correlation_id`` also finds its mail in Django's
    outbox.
    """

    state: RunState | str | None
    task: Task[..., Any, Any] | str | None
    idempotency_key: str | None
    correlation_id: str | None
    parent_id: str | None
    error: type[BaseException] | str | None
    message: str | None
    since: datetime | timedelta | None
    until: datetime | timedelta | None


def known_state(state: RunState | str) -> RunState:
    """Return the state with this name, or raise a ConfigurationError that lists the valid names."""
    try:
        return RunState(state)
    except ValueError:
        known = ", ".join(candidate.value for candidate in RunState)
        raise ConfigurationError(f"state {state!r} is not one of {known}") from None


def run_filter(call: str, filters: RunFilters, *, before: str | None = None, limit: int = 0) -> RunFilter:
    """Convert a caller's filters to a store filter. ``call`` is the method name for error messages.

    Raises TypeError for an unknown filter and ConfigurationError for an invalid value. ``before`` must look
    like a run id, because any other string would silently select an arbitrary position in the list.
    """
    unknown = sorted(set(filters) - set(RunFilters.__annotations__))
    if unknown:
        known = ", ".join(RunFilters.__annotations__)
        raise TypeError(f"{call}() has no filter {unknown[0]!r}; there are {known}")
    if before is not None and not RUN_ID.fullmatch(before):
        raise ConfigurationError(f"before={before!r} is not a run's id; give the id of a run that was listed")
    state, task = filters.get("state"), filters.get("task")
    return RunFilter(
        None if state is None else known_state(state),
        task if task is None or isinstance(task, str) else spec_of(task).name,
        limit,
        before,
        idempotency_key=_text(call, "idempotency_key", filters.get("idempotency_key")),
        correlation_id=_text(call, "correlation_id", filters.get("correlation_id")),
        parent_id=_text(call, "parent_id", filters.get("parent_id")),
        error=_error(call, filters.get("error")),
        message=_text(call, "message", filters.get("message")),
        since=moment_of(call, "since", filters.get("since")),
        until=moment_of(call, "until", filters.get("until")),
    )


def bulk_filter(
    call: str, filters: RunFilters, *, before: str | None, otherwise: RunState | None = None
) -> RunFilter:
    """Like ``run_filter``, but require a filter, so that a bulk action can't hit every run by accident.

    ``otherwise`` is the default for the ``state`` filter.
    """
    chosen = run_filter(call, filters, before=before)
    if not any(value is not None for value in filters.values()):
        raise ConfigurationError(
            f"{call}() without a filter would affect every run of every task; add a filter, as in "
            f"{call}(state='pending') or {call}(task=fulfil)"
        )
    if chosen.state is None and otherwise is not None:
        return run_filter(call, {**filters, "state": otherwise}, before=before)
    return chosen


def _text(call: str, name: str, given: object) -> str | None:
    if given is None or (isinstance(given, str) and is_storable(given)):
        return given
    raise ConfigurationError(f"{call}({name}={given!r}): pass a string, exactly as it was stored")


def _error(call: str, given: object) -> str | None:
    if isinstance(given, type) and issubclass(given, BaseException):
        return type_name(given)
    path = _text(call, "error", given)
    return None if path is None else error_path(path)


def moment_of(call: str, name: str, given: object) -> float | None:
    """Convert an aware datetime or a timedelta before now to epoch seconds, or raise ConfigurationError."""
    if given is None:
        return None
    if isinstance(given, timedelta):
        with suppress(OverflowError):
            given = utc(SystemClock().wall()) - given
    if isinstance(given, datetime) and given.tzinfo is not None:
        return given.timestamp()
    raise ConfigurationError(
        f"{call}({name}={given!r}): give a datetime with a timezone, as in datetime.now(UTC), or a timedelta "
        "before now"
    )


# --- Lazily loaded records ----------------------------------------------------------------------------------
# A list's runs may not all fit in memory. Small runs are loaded with the list. Large runs are loaded in
# batches when a value is first accessed, and only the last batch is cached. Values are decoded on first use,
# because most programs use only a few.

PORTION = 16 * 2**20
"""Maximum size in bytes of a lazily loaded batch of runs. A larger run is loaded on its own."""


class ListedRun(RunRecord):
    """A run record that loads its non-summary fields from ``_whole()`` on access."""

    __slots__ = ("_whole",)
    _whole: Whole

    def __getattr__(self, name: str) -> Any:
        if name in RunRecord.__slots__:
            return getattr(self._whole(), name)
        return object.__getattribute__(self, name)  # Raises the standard AttributeError.

    def __eq__(self, other: object) -> bool:
        """Compare listed runs by summary, so that polling for new runs doesn't load their values."""
        if not isinstance(other, RunSummary):
            return NotImplemented
        compared = fields(RunRecord if type(other) is RunRecord else RunSummary)
        return all(getattr(self, field.name) == getattr(other, field.name) for field in compared)

    __hash__ = RunRecord.__hash__

    def __repr__(self) -> str:
        """Omit values, because lists get logged. ``pprint`` would bypass a generated ``__repr__``."""
        return RunSummary.__repr__(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return RunRecord, tuple(getattr(self, field.name) for field in fields(RunRecord))


async def listed_runs(service: RunService, query: RunFilter) -> list[RunRecord]:
    found = await service.find_whole(query, PORTION)
    read = [run for run in found if isinstance(run, StoredRun)]
    whole = _decoders(service, read, await service.gone(run.row for run in read))
    later = _Portions(service, (run for run in found if isinstance(run, StoredSummary)))
    return [_listed(run, whole.get(run.row.id) or partial(later.record, run.row.id)) for run in found]


def _listed(run: StoredRun | StoredSummary, whole: Whole) -> ListedRun:
    listed = ListedRun.__new__(ListedRun)
    for name, value in summary_fields(run).items():
        object.__setattr__(listed, name, value)
    object.__setattr__(listed, "_whole", whole)
    return listed


def _decoders(service: RunService, runs: Iterable[StoredRun], gone: frozenset[str]) -> dict[str, Whole]:
    """Map each run id to a function that decodes the run's record once and caches it."""
    now = service.engine.store.clock.wall()
    return {
        run.row.id: _once(partial(run_record, run, service.codec, owner_gone=run.row.id in gone, now=now))
        for run in runs
    }


def _once(decode: Whole) -> Whole:
    """Cache the record. To set up a ``functools.cache`` for each run would take a sixth of a listing."""
    kept: list[RunRecord] = []

    def whole() -> RunRecord:
        if not kept:
            kept.append(decode())
        return kept[0]

    return whole


class _Portions:
    """Loads a list's large runs in batches, blocking the thread that accesses their values."""

    def __init__(self, service: RunService, runs: Iterable[StoredSummary]) -> None:
        self._service = service
        self._portion_of: dict[str, list[str]] = {}
        self._kept: dict[str, Whole] = {}
        portion, size = list[str](), 0.0
        for run in runs:
            if size + run.size > PORTION:
                portion, size = [], 0.0
            portion.append(run.row.id)
            size += run.size
            self._portion_of[run.row.id] = portion

    def record(self, run_id: str) -> RunRecord:
        """Return the run as of when its batch was loaded. Raises RunNotFound if it was already purged."""
        kept = self._kept
        if run_id not in kept:
            kept = self._kept = {}  # Free the old batch before loading the next.
            # The engine reads on its own thread, so blocking the caller's event loop here can't deadlock.
            runs, gone = self._service.engine.call(self._read(self._portion_of[run_id])).result()
            kept = self._kept = _decoders(self._service, runs, gone)
        if run_id not in kept:
            raise not_found(run_id)
        return kept[run_id]()

    async def _read(self, run_ids: list[str]) -> tuple[list[StoredRun], frozenset[str]]:
        runs = await self._service.engine.reads.get_many(run_ids)
        return runs, await self._service.gone(run.row for run in runs)
