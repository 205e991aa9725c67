"""What kind of answer an effect returns, by its declaration or by what earlier calls of it have returned.

For people who decide without the code at hand. It never decides: what was never returned before may still be
right, as the first text of ``-> str | None`` is.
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
"""Runs of the same task whose effects are looked at."""
_MOST = 4 * 1024 * 1024
"""Bytes that these may take; else a few of them are read."""
_FEW = 3


class Kind(Enum):
    """A kind of JSON value: how people call it, and how it is typed.

    None of the examples can be stored by mistake, but ``null``, which is the whole answer.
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
        """What stands for the answer in a command or a form."""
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
    """What this effect of a task returns; ``ANY`` where that can't be told."""
    if declared := effects_named(effect):
        kinds = {_declared(one.spec.returns.value) for one in declared}
    else:
        kinds = _kinds(await earlier_results(log, task, effect))
    kinds = kinds - {Kind.NOTHING} or kinds
    return next(iter(kinds)) if len(kinds) == 1 else Kind.ANY


def compared(
    log: RunService, answer: Applied | NotApplied, told: Callable[[str], object]
) -> Callable[[StoredRun, EffectRow | None], Awaitable[None]]:
    """Compares an answer with earlier results before it is stored.

    ``told`` hears of a difference, and may raise. Where the effect is declared here, its code checks the
    answer.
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
    """A typed answer with Decimals where earlier results have them, unless the effect is declared here."""
    if not isinstance(answer, Applied) or not has_digits(answer.value):
        return answer
    run = await log.stored(run_id)
    effect = effect_of(run, key)
    if effect is None or effects_named(effect.name):
        return answer
    earlier = [one for one in await earlier_results(log, run.row.task, effect.name) if one is not None]
    return Applied(numbers_like(answer.value, earlier[0])) if earlier else answer


async def earlier_results(log: RunService, task: str, effect: str) -> list[Any]:
    """What this effect has returned in the newest runs of the task that succeeded, or of all."""
    for state in (RunState.SUCCEEDED, None):
        found = await log.find_whole(RunFilter(state, task, limit=_RUNS), _MOST)
        runs = [run for run in found if isinstance(run, StoredRun)]
        if len(runs) < len(found):
            runs = await log.engine.read(log.get_many([run.row.id for run in found[:_FEW]]))
        if results := [result for run in runs for result in _returned(log, run.effects, effect)]:
            return results
    return []


def _returned(log: RunService, effects: Iterable[EffectRow], name: str) -> Iterable[Any]:
    """The results that were returned and not answered."""
    for effect in effects:
        if effect.name == name and effect.state is EffectState.COMPLETED and not is_answered(effect):
            try:
                yield log.codec.decode(effect.result or b"")
            except DecodingError:
                yield object()  # Of a class that is not known here.


def _kinds(results: Iterable[Any]) -> set[Kind]:
    return {_KINDS.get(type(result), Kind.ANY) for result in results}


def _declared(annotation: Any) -> Kind:
    """The kind that an annotation names; that of ``X`` for ``X | None``."""
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _declared(parts[0])
    if origin in (typing.Union, types.UnionType):
        kinds = {_declared(part) for part in parts} - {Kind.NOTHING}
        return next(iter(kinds)) if len(kinds) == 1 else Kind.ANY
    try:
        return _KINDS.get(origin or annotation, Kind.ANY)
    except TypeError:  # An annotation may be anything.
        return Kind.ANY
