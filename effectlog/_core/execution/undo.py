"""The built-in task that undoes a run's completed effects, the last completed first.

Each task has an undo task of its own, ``undo:NAME``, so that only workers with the task's code claim it. Each
undo is an ordinary effect of that run, which makes the run as safe against crashes as any other.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from functools import cache, lru_cache, partial
from itertools import pairwise
from typing import Any, cast

from msgspec.structs import replace

from effectlog._base.error_info import describe
from effectlog._base.model import EffectState, Policy
from effectlog._base.retry import Patient, Retry
from effectlog._base.stored_phrases import NOT_UNDONE
from effectlog._core import carried
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.once_marks import joined_runs
from effectlog._core.context import attempt_or_none
from effectlog._core.decorators.approvals import Approval
from effectlog._core.decorators.registry import declared_effects
from effectlog._core.decorators.spec import DEFAULT_RETRY, Annotation, EffectCall, EffectSpec, TaskSpec
from effectlog._core.decorators.undo import undos
from effectlog._core.effects.determinism.changed_keys import EarlierRecords
from effectlog._core.effects.replay import action_for, recorded_result, released
from effectlog._core.execution import around
from effectlog._core.keys import fingerprints, is_same_function, new_run_id
from effectlog.codec import orm_rows, tenants
from effectlog.errors import (
    DecodingError,
    EffectConflict,
    EffectFailed,
    EffectLogError,
    EffectRejected,
    RunNotFound,
)
from effectlog.store.commands import Undoable
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import EffectRow, NewRun, StoredRun
from effectlog.store.rules.undo import (
    PREFIX,
    applied_after_all,
    arguments_id,
    child_key,
    happened,
    is_notice,
    undoable_of,
)
from effectlog.store.working_set import mark_id

logger = logging.getLogger("effectlog")

_MOST_LISTED = 1000
"""The length of each list in an undo's result, so that the result of a long run can still be stored."""
_SPENT = "spent"
"""The fate of an effect with which the run's own body has undone another."""


def undo_run(run: StoredRun) -> NewRun:
    """Build the child that undoes this run.

    It copies the run's arguments only for display, so a command without the workers' codec can build it.
    """
    return handler_run(run, PREFIX + run.row.task, run.args, child_key(run.row.id))


def handler_run(run: StoredRun, task: str, args: bytes, key: str) -> NewRun:
    """Build the run's undo or other handler, in the trace of the run's last attempt."""
    return NewRun(
        id=new_run_id(),
        task=task,
        args=args,
        scope=f"task:{task}",
        idempotency_key=key,
        parent_id=run.row.id,
        depth=run.depth + 1,
        correlation_id=run.correlation_id,
        trace=run.last_trace,
        carried=run.carried,
    )


def with_undo_tasks(tasks: Mapping[str, TaskSpec]) -> Mapping[str, TaskSpec]:
    """Add the undo task of each task whose runs this process may have to undo."""
    anything = bool(undos)
    added = {PREFIX + name: undo_task(task) for name, task in tasks.items() if anything or task.undoes}
    return {**added, **tasks} if added else tasks


def undo_task(task: TaskSpec) -> TaskSpec:
    declared = None if task.retry is DEFAULT_RETRY else task.retry
    return _undo_task(task.names, declared, task.concurrency, task.priority, task.queue, task.on_held)


def is_undo_task(task: TaskSpec) -> bool:
    return task.function is _undo_all


def limit_names(task: TaskSpec) -> tuple[str, ...]:
    """Return the names of a task and of its undo task, whose runs share the task's ``concurrency=``."""
    own = tuple(name.removeprefix(PREFIX) for name in task.names) if is_undo_task(task) else task.names
    return (*own, *(PREFIX + name for name in own))


@lru_cache(maxsize=4096)  # A worker asks for its tasks before each claim.
def _undo_task(
    names: tuple[str, ...],
    retry: Retry | None,
    concurrency: int | None,
    priority: int,
    queue: str | None,
    on_held: str | None,
) -> TaskSpec:
    name, *aliases = (PREFIX + name for name in names)
    anything = Annotation(_undo_all, lambda _: Any)
    signature = inspect.signature(_undo_all)
    return TaskSpec(
        name,
        _undo_all,
        True,
        signature,
        anything,
        anything,
        DEFAULT_RETRY if retry is None else _retry_of_undo(retry),
        tuple(aliases),
        concurrency=concurrency,
        priority=priority,
        queue=queue,
        on_held=on_held,
    )


def _retry_of_undo(retry: Retry) -> Retry:
    """A task may give up at its first error, but its undo shouldn't."""
    attempts = max(retry.max_attempts, DEFAULT_RETRY.max_attempts)
    kind = Patient if isinstance(retry, Patient) else Retry
    return kind(attempts, retry.max_crashes, retry.delay, retry.backoff, retry.max_delay, retry.jitter)


async def _undo_all() -> dict[str, list[str]]:
    """Undo the parent's effects. Return the keys of those undone, failed and kept, and the runs that stay."""
    attempt = cast("Attempt", attempt_or_none())
    run_id = attempt.run.parent_id or ""
    fates: dict[str, str] = {}
    while True:  # A former owner may report late that one more effect happened.
        run = await _read(attempt, run_id)
        stored = _undoables(run)
        left = [effect for effect in _last_first(run, stored) if effect.key not in fates]
        if not left:
            break
        unspent = {effect.key: effect for effect in run.effects if fates.get(effect.key) != _SPENT}
        earlier = EarlierRecords(run.effects, attempt.runtime.seals)
        for effect in left:
            find = partial(_call_for, attempt, effect, stored.get(effect.key), unspent, earlier)
            # The undo's key may read a field of a Django row, which takes a query.
            call, by_body = await orm_rows.off_loop(tenants.call_in, carried.schema.get(), find)
            if by_body is not None:
                del unspent[by_body.key]
                fates |= {effect.key: "undone", by_body.key: _SPENT}
            else:
                fates[effect.key] = await _undo_one(attempt, effect, call)
    children = await attempt.engine.read(
        attempt.engine.store.find(RunFilter(limit=_MOST_LISTED, parent_id=run_id))
    )
    runs = {child.row.id for child in children if not is_notice(run_id, child.idempotency_key)}
    runs |= joined_runs(run.marks, attempt.runtime.codec)
    found = {fate: [key for key in fates if fates[key] == fate] for fate in ("undone", "failed", "kept")}
    found["runs"] = sorted(runs - {attempt.run_id})
    return {name: listed[:_MOST_LISTED] for name, listed in found.items()}


async def _read(attempt: Attempt, run_id: str) -> StoredRun:
    run = await attempt.engine.read(attempt.engine.store.get(run_id))
    if run is None:
        raise RunNotFound(
            f"run {run_id} was purged before its undo ended; undo the rest by hand", run_id=run_id
        )
    if run.damage is not None:
        raise EffectLogError(f"run {run_id} can't be undone until it is repaired: {run.damage}")
    if not run.row.state.ended or any(effect.unsettled for effect in run.effects):
        raise EffectLogError(
            f"run {run_id} was retried after its undo began, by an effectlog without undo; cancel it, "
            "resolve its doubts, then retry this run"
        )
    return run


def _undoables(run: StoredRun) -> dict[str, Undoable]:
    """Return what was stored for undoing each effect, by effect key."""
    marks = {mark_id(mark): mark for mark in run.marks}
    found = {effect.key: marks.get(arguments_id(run.row.id, effect.key)) for effect in run.effects}
    return {key: undoable_of(mark) for key, mark in found.items() if mark is not None}


def _last_first(run: StoredRun, stored: Mapping[str, Undoable]) -> list[EffectRow]:
    """Return the completed effects, the last completed first.

    The order in which they started decides between equal times, and alone if the clock was set back.
    """

    def number(effect: EffectRow) -> int:
        return stored[effect.key].number if effect.key in stored else -1

    done = sorted(filter(happened, run.effects), key=number)
    numbered = [effect for effect in done if effect.key in stored]
    set_back = any(
        number(one) < number(later) and later.started_at < one.started_at for one, later in pairwise(numbered)
    ) or any((effect.finished_at or 0.0) < effect.started_at for effect in numbered)
    return (done if set_back else sorted(done, key=lambda effect: effect.finished_at or 0.0))[::-1]


async def _undo_one(attempt: Attempt, effect: EffectRow, call: EffectCall | None) -> str:
    """Undo one effect, and return what became of it: ``undone``, ``failed`` or ``kept``."""
    key = PREFIX + effect.key
    if not _is_completed(attempt, key):
        if call is None:
            return "kept"
        try:
            await _perform(attempt, call)
        except Exception as error:
            if not _is_completed(attempt, key):  # Nobody needs its result, even if it can't be stored.
                _stop_once(attempt, effect, error)
                return "failed"
    attempt.calls.called.add(key)
    return "undone"


def _is_completed(attempt: Attempt, key: str) -> bool:
    return key in attempt.journal and attempt.journal[key].state is EffectState.COMPLETED


async def _perform(attempt: Attempt, call: EffectCall) -> None:
    make = partial(attempt.call_effect, call)
    if call.spec.is_async:
        await around.call_async(attempt, make, (call.args, call.kwargs))
        return
    # Not the loop's pool: callers of ``once`` may occupy all of its threads while they wait for this undo.
    bound, done = attempt.view.bind(around.call), Future[object]()

    def main() -> None:
        try:
            done.set_result(bound(attempt, make, (call.args, call.kwargs)))
        except BaseException as error:
            done.set_exception(RuntimeError(repr(error)) if isinstance(error, StopIteration) else error)

    done.set_running_or_notify_cancel()
    threading.Thread(target=main, name=f"effectlog-{attempt.task.name}", daemon=True).start()
    await asyncio.wrap_future(done)


def _stop_once(attempt: Attempt, effect: EffectRow, error: Exception) -> None:
    """Raise the error. Return instead if the undo failed permanently, and a person has retried since.

    No attempt can repeat such an undo, so the effects before it would otherwise never be undone.
    """
    key = PREFIX + effect.key
    if not isinstance(error, EffectRejected) and not (key in attempt.journal and attempt.journal[key].final):
        raise error
    start = NOT_UNDONE.format(key=effect.key, run_id=effect.run_id)
    if any(earlier.error and earlier.error.message.startswith(start) for earlier in attempt.run.attempts):
        logger.warning(
            "effectlog: effect %r of run %s stays done: its undo failed permanently, and run %s was retried",
            *(effect.key, effect.run_id, attempt.run_id),
            extra=attempt.extra,
        )
        return
    cause = describe(error)
    why = (
        "its undo was not approved" if isinstance(error, EffectRejected) else f"{cause.type}: {cause.message}"
    )
    raise EffectFailed(
        f"{start}{why}. Undo it by hand if needed; a retry then continues with the effects before it",
        run_id=attempt.run_id,
        effect_key=key,
        type_name=cause.type,
        message=cause.message,
        traceback=cause.traceback,
    ) from error


def _call_for(  # noqa: C901, PLR0911
    attempt: Attempt,
    effect: EffectRow,
    stored: Undoable | None,
    journal: Mapping[str, EffectRow],
    earlier: EarlierRecords,
) -> tuple[EffectCall | None, EffectRow | None]:
    """Return the call that undoes the effect, or the record in ``journal`` that has undone it already."""
    if _is_completed(attempt, PREFIX + effect.key):
        return None, None  # Its declaration may have changed since.
    with_undo = [(spec, spec.undo) for spec in reversed(declared_effects()) if spec.undo is not None]
    own = [(spec, undo) for spec, undo in with_undo if is_same_function(effect.name, spec.name)]
    if stored is None:
        return _by_hand(effect, _NOT_STORED) if own else None, None
    named = [(spec, undo) for spec, undo in (*own, *with_undo) if is_same_function(stored.name, undo.name)]
    if not named:
        raise released(
            attempt,
            f"effect {effect.key!r} of run {effect.run_id} is undone by {stored.name}, which no effect in "
            "this process has as undo=. Deploy that declaration; after a rename, give the old name as name=",
        )
    spec, undo = named[0]
    try:
        arguments = attempt.runtime.codec.decode(stored.arguments, undo.accepts.value)
    except DecodingError as error:
        if error.damaged:
            raise
        raise released(attempt, f"{error}; the undo of effect {effect.key!r} needs that type") from error
    if not arguments.keys() >= set(undo.names):
        return _by_hand(effect, _NOT_STORED), None
    if applied_after_all(effect):
        effect = replace(effect, result=effect.late_result, resolved_by=None)
    if effect.result is None and undo.result is not None:
        return _by_hand(effect, "its result was not stored"), None
    result = None if undo.result is None else recorded_result(attempt, spec, effect)
    call = undo.call(result, arguments, PREFIX + effect.key)
    try:
        in_body = earlier.as_recorded(undo.call(result, arguments), journal)
    except Exception:  # The body can't have made a call that has no key.
        return call, None
    own_call = journal.get(in_body.may_repeat or in_body.key)
    if own_call is None or not _may_have_undone(own_call, effect, call):
        return call, None
    unlike = " under an earlier key" if in_body.may_repeat else _why_unlike(attempt, own_call, effect, call)
    if unlike:
        return _by_hand(effect, f"the run itself made {own_call.key}{unlike}"), None
    return None, own_call


def _why_unlike(attempt: Attempt, record: EffectRow, effect: EffectRow, undo: EffectCall) -> str:
    """Say why the body's own call of the undo's function may not have reversed the effect, or return ""."""
    if record.attempt < effect.attempt or record.started_at < (effect.finished_at or 0.0):
        return " before this effect completed"
    try:
        action_for(record, undo, attempt.runtime.seals)
    except EffectConflict:  # Such as a partial refund.
        return ", with other arguments"
    return ""


def _may_have_undone(record: EffectRow, effect: EffectRow, undo: EffectCall) -> bool:
    """Whether the record is a completed call of the undo's function that began after the effect began."""
    is_undo = record.state is EffectState.COMPLETED and is_same_function(record.name, undo.spec.name)
    return is_undo and record.started_at >= effect.started_at


# --- Effects that only a person can undo --------------------------------------------------------------------

_BY_HAND = "effectlog.undone_by_hand"
_QUESTION = "Effect {effect} of run {run} needs a person: {why}. Undo it by hand, then approve."
_NOT_STORED = "the arguments of its undo were not stored"
"""The code that made the effect had no ``undo=`` for it, or an undo with fewer parameters."""


async def _undone_by_hand(effect: str, run: str, why: str) -> None:
    """Do nothing: the approval is the record that a person has undone the effect."""


@cache
def _by_hand_spec() -> EffectSpec:
    approval = Approval(
        _QUESTION,
        None,
        None,
        function=_undone_by_hand,
        owner=_BY_HAND,
        parameters=("effect", "run", "why"),
        ignore=frozenset(),
    )
    returns = Annotation(_undone_by_hand, lambda _: Any)
    return EffectSpec(_BY_HAND, True, returns, Policy.RESEND, declared_doubt=True, approval=approval)


def _by_hand(effect: EffectRow, why: str) -> EffectCall:
    arguments = {"effect": effect.key, "run": effect.run_id, "why": why}
    given = fingerprints(arguments, frozenset(), owner=_BY_HAND)
    key = PREFIX + effect.key
    return EffectCall(_by_hand_spec(), key, given, dict, _undone_by_hand, (), arguments, None, arguments)
