"""Registers the tasks and effects that this process declares.

A worker finds a run's task by its stored name, so task names must be unique. The journal finds effects by
key, so several effects may share a name. Effects are looked up by name only to resolve a doubt.
"""

from __future__ import annotations

import gc
import itertools
import threading
import weakref
from typing import TYPE_CHECKING, Protocol

from effectlog.decorators.callables.definition import Known
from effectlog.decorators.callables.still_referenced import would_outlive
from effectlog.errors import ConfigurationError
from effectlog.keys import is_same_function

if TYPE_CHECKING:
    from collections.abc import Mapping

    from effectlog.contract import Destination, Rate
    from effectlog.decorators.callables.definition import Definition
    from effectlog.decorators.spec import EffectSpec, TaskSpec


class DeclaredEffect(Protocol):
    """A registered effect. The entry lives as long as the decorated function does."""

    spec: EffectSpec
    definition: Definition


class _Tasks:
    """Maps each stored name to one task."""

    def __init__(self) -> None:
        self.specs: dict[str, TaskSpec] = {}
        self._known: dict[str, Known] = {}

    def check(self, name: str, definition: Definition) -> None:
        """Raise ConfigurationError if the name belongs to a different function that is still in use."""
        known = self._known.get(name)
        if known is None or known.may_be_replaced(definition):
            return
        if not known.where.is_same(definition.where) or would_outlive(known.definition, [self.specs[name]]):
            raise known.conflict(name, definition)

    def add(self, spec: TaskSpec, definition: Definition) -> None:
        self.specs[spec.name] = spec
        self._known[spec.name] = Known(definition)

    def beside(self, definition: Definition) -> list[TaskSpec]:
        """Return the tasks that are defined in the same enclosing function as ``definition``."""
        return [
            self.specs[name] for name, known in self._known.items() if known.where.is_beside(definition.where)
        ]

    def known(self, name: str) -> Known:
        return self._known[name]


_tasks = _Tasks()
_effects: weakref.WeakValueDictionary[int, DeclaredEffect] = weakref.WeakValueDictionary()
"""The effects, in declaration order."""
_numbers = itertools.count()
_one_at_a_time = threading.Lock()


def register(spec: TaskSpec, definition: Definition) -> None:
    """Register a task. Raise ConfigurationError if another function already has one of its names."""
    with _one_at_a_time:
        _tasks.check(spec.name, definition)
        _check_aliases(spec, definition)
        _tasks.add(spec, definition)


def registered() -> Mapping[str, TaskSpec]:
    """Return the registered tasks, keyed by stored name and by alias."""
    specs = dict(_tasks.specs)
    found = {alias: spec for spec in specs.values() for alias in spec.aliases}
    return {**found, **specs}


def declare(effect: DeclaredEffect) -> None:
    """Register an effect. Raise ConfigurationError if its rate limit already has a different rate."""
    with _one_at_a_time:
        _check_rate(effect)
        _effects[next(_numbers)] = effect


def _check_rate(effect: DeclaredEffect) -> None:
    """Refuse two different rates for one rate limit, because the latest request's rate would always win."""
    contract = effect.spec.destination
    if contract is None or contract.rate is None:
        return
    for name, rate, definition in _other_rates(effect, contract):
        # Ignore an effect that a test has discarded, and that only a task in the registry keeps alive.
        if would_outlive(definition, _tasks.beside(effect.definition)):
            raise ConfigurationError(
                f"effects {name} and {effect.spec.name} have two rates for one limit, {contract.limit_name!r}: "
                f"{rate} and {contract.rate}; give both the same contract, or each account a label (account=)"
            )


def _other_rates(
    effect: DeclaredEffect, contract: Destination
) -> list[tuple[str, Rate, weakref.ref[Definition]]]:
    """Return the effects that declare a different rate for this rate limit, without keeping them alive."""
    return [
        (other.spec.name, known.rate, weakref.ref(other.definition))
        for other in _effects.values()
        if (known := other.spec.destination) is not None
        and known.rate not in (None, contract.rate)
        and known.limit_name == contract.limit_name
        and not effect.definition.replaces(other.definition)
    ]


def effect_names() -> list[str]:
    with _one_at_a_time:
        return sorted({effect.spec.name for effect in _effects.values()})


def declared_effects() -> list[EffectSpec]:
    with _one_at_a_time:
        return [effect.spec for effect in _effects.values()]


def effects_named(name: str) -> list[DeclaredEffect]:
    """Return the effects with this stored name, keeping only the newest version of a reloaded effect."""
    found = _all_named(name)
    if len(found) > 1:
        gc.collect()  # Drop effects that only a reference cycle keeps alive.
        found = _all_named(name)
    return [
        effect
        for number, effect in enumerate(found, 1)
        if not any(newer.definition.replaces(effect.definition) for newer in found[number:])
    ]


def _all_named(name: str) -> list[DeclaredEffect]:
    with _one_at_a_time:
        found = [effect for effect in _effects.values() if is_same_function(name, effect.spec.name)]
    return [effect for effect in found if effect.spec.name == name] or found


def declared_effect(name: str) -> EffectSpec | None:
    """Return the effect with this stored name, or None. Raise ConfigurationError if there are several."""
    found = effects_named(name)
    if len(found) > 1:
        first, second, *_ = (effect.definition.where for effect in found)
        raise ConfigurationError(
            f"two effects are named {name!r}, {first} and {second}, and the journal does not record which "
            "of them is in doubt; use 'effectlog resolve' without --module, or name a module that declares "
            "only one of them"
        )
    return found[0].spec if found else None


def _check_aliases(spec: TaskSpec, definition: Definition) -> None:
    for other in _tasks.specs.values():
        both = set(spec.aliases) & set(other.aliases)
        if not both or other.name in spec.names or spec.name in other.aliases:
            continue  # No alias is shared, or one task is the renamed successor of the other.
        known = _tasks.known(other.name)
        if known.where.is_same(definition.where) and not would_outlive(known.definition, [other]):
            continue  # The other task is no longer referenced.
        raise ConfigurationError(
            f"tasks {other.name!r} ({known.where}) and {spec.name!r} ({definition.where}) both have the "
            f"alias {min(both)!r}, so one would execute the other's runs; remove the alias from one task"
        )
