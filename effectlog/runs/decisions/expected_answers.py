"""Infer an effect's result type from its annotation or from its earlier results.

The type is a hint for operators who resolve doubts without the source code. It is not enforced, because a new
type may be valid: an effect declared ``-> str | None`` may have returned only None so far.
"""

from __future__ import annotations

import types
import typing
from enum import Enum
from typing import TYPE_CHECKING, Any

from effectlog.codec.digits import as_floats, has_digits, numbers_like
from effectlog.decorators.registry import effects_named
from effectlog.errors import DecodingError
from effectlog.model import Applied, EffectState, RunState
from effectlog.runs.decisions.resolve import effect_of
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredRun
from effectlog.store.rules.taken_back import is_answered

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from effectlog.model import NotApplied
    from effectlog.runs.service import RunService
    from effectlog.store.rows import EffectRow

_RUNS = 20
"""Number of runs of the same task to sample for earlier results."""
_MOST = 4 * 1024 * 1024
"""Maximum total size in bytes of the sampled runs. Above this size, only ``_FEW`` runs are read."""
_FEW = 3


class Kind(Enum):
    """A JSON value type, with its display name and an input placeholder.

    The placeholders can't be stored by mistake, except ``null``, which is already the complete value.
    """

    NOTHING = "nothing (null)", "null"
    TRUTH = "true or false", "true or false"
    NUMBER = "a number", "NUMBER"
    TEXT = "a text", '"..."'
    LIST = "a list", "[...]"
    OBJECT = "an object", "{...}"
    ANY = "a value", "JSON"

    @property
    def example(self) -> str:
        """Return the placeholder shown for the value in a command or form."""
        return self.value[1]


_KINDS: dict[Any, Kind] = {
    type(None): Kind.NOTHING,
    None: Kind.NOTHING,
    bool: Kind.TRUTH,
    int: Kind.NUMBER,
    float: Kind.NUMBER,
    str: Kind.TEXT,
    list: Kind.LIST,
    tuple: Kind.LIST,
    dict: Kind.OBJECT,
}


async def expected(log: RunService, task: str, effect: str) -> Kind:
    """Return the result type of a task's effect, or ``ANY`` if it can't be determined."""
    if declared := effects_named(effect):
        kinds = {_declared(one.spec.returns.value) for one in declared}
    else:
        kinds = _kinds(await earlier_results(log, task, effect))
    kinds = kinds - {Kind.NOTHING} or kinds
    return next(iter(kinds)) if len(kinds) == 1 else Kind.ANY


def compared(
    log: RunService, answer: Applied | NotApplied, told: Callable[[str], object]
) -> Callable[[StoredRun, EffectRow | None], Awaitable[None]]:
    """Return a callback that compares an answer's type with earlier results before the answer is stored.

    A mismatch is passed to ``told``, which may raise. Effects declared in this process are skipped, because
    their return annotation validates the answer.
    """

    async def look(run: StoredRun, effect: EffectRow | None) -> None:
        if not isinstance(answer, Applied) or effect is None or effects_named(effect.name):
            return
        given = _KINDS.get(type(as_floats(answer.value)), Kind.ANY)
        earlier = _kinds(await earlier_results(log, run.row.task, effect.name))
        if earlier and given is not Kind.ANY and not earlier & {given, Kind.ANY}:
            returned = " or ".join(sorted(kind.value[0] for kind in earlier))
            told(
                f"the answer to effect {effect.key!r} of run {run.row.id} is {given.value[0]}, and earlier calls "
                f"of {effect.name} have returned {returned}"
            )

    return look


async def like_earlier(
    log: RunService, run_id: str, key: str, answer: Applied | NotApplied
) -> Applied | NotApplied:
    """Convert an answer's numbers to Decimal to match earlier results, unless the effect is declared."""
    if not isinstance(answer, Applied) or not has_digits(answer.value):
        return answer
    run = await log.stored(run_id)
    effect = effect_of(run, key)
    if effect is None or effects_named(effect.name):
        return answer
    earlier = [one for one in await earlier_results(log, run.row.task, effect.name) if one is not None]
    return Applied(numbers_like(answer.value, earlier[0])) if earlier else answer


async def earlier_results(log: RunService, task: str, effect: str) -> list[Any]:
    """Return the effect's results from the task's newest successful runs, or else from runs in any state."""
    for state in (RunState.SUCCEEDED, None):
        found = await log.find_whole(RunFilter(state, task, limit=_RUNS), _MOST)
        runs = [run for run in found if isinstance(run, StoredRun)]
        if len(runs) < len(found):
            runs = await log.engine.read(log.get_many([run.row.id for run in found[:_FEW]]))
        if results := [result for run in runs for result in _returned(log, run.effects, effect)]:
            return results
    return []


def _returned(log: RunService, effects: Iterable[EffectRow], name: str) -> Iterable[Any]:
    """Yield the results that the effect's function returned, skipping values supplied to resolve a doubt."""
    for effect in effects:
        if effect.name == name and effect.state is EffectState.COMPLETED and not is_answered(effect):
            try:
                yield log.codec.decode(effect.result or b"")
            except DecodingError:
                yield object()  # This process can't load the result's class.


def _kinds(results: Iterable[Any]) -> set[Kind]:
    return {_KINDS.get(type(result), Kind.ANY) for result in results}


def _declared(annotation: Any) -> Kind:
    """Return the ``Kind`` for an annotation, treating ``X | None`` as ``X``."""
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _declared(parts[0])
    if origin in (typing.Union, types.UnionType):
        kinds = {_declared(part) for part in parts} - {Kind.NOTHING}
        return next(iter(kinds)) if len(kinds) == 1 else Kind.ANY
    try:
        return _KINDS.get(origin or annotation, Kind.ANY)
    except TypeError:  # The annotation is unhashable.
        return Kind.ANY
