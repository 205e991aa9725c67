"""Finds the record that an earlier attempt left for a call whose key has changed since.

A wrong match would drop a request. So a record is used only if equal fingerprints imply equal keys: unchanged
code then never matches a record under another key. Without that proof, a person is asked, but only if today's
code can't give the record's key. Otherwise the code may be unchanged, and the call is another operation.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache

from msgspec.structs import replace

from effectlog._base.model import EffectState
from effectlog._core.decorators.registry import effects_named
from effectlog._core.decorators.spec import EffectCall
from effectlog._core.keys import SEALED_BY, OtherSecretError, Seals
from effectlog.errors import EncodingError
from effectlog.store.rows import EffectRow

_Prints = frozenset[tuple[str, str]] | None
_Index = dict[str | None, tuple[EffectRow, dict[_Prints, list[EffectRow]]]]
"""For each seal of one effect's records: any of those records, and all of them by fingerprints."""


class EarlierRecords:
    """The records that a run had when an attempt began."""

    def __init__(self, effects: Iterable[EffectRow], seals: Seals) -> None:
        self._effects, self._seals = effects, seals
        self._lock = threading.RLock()
        self._old_keys: dict[str, str] = {}
        self._suspects: dict[str, str] = {}
        """For each new key, the record that its call may repeat."""
        self._used: set[str] = set()
        """The records that have a call. ``Calls.called`` lacks async calls until they are awaited."""
        self._indexes: dict[str, _Index] = {}
        self._named = cache(effects_named)

    def as_recorded(self, call: EffectCall, journal: Mapping[str, EffectRow]) -> EffectCall:
        """Return the call under the key of its record in ``journal``, or with the record it may repeat."""
        with self._lock:
            if not (call.key in journal or call.key in self._old_keys or call.key in self._suspects):
                self._match(call, journal)
            key, suspect = self._old_keys.get(call.key, call.key), self._suspects.get(call.key)
            self._used.add(suspect or key)
        return call if key == call.key and suspect is None else replace(call, key=key, may_repeat=suspect)

    def _match(self, call: EffectCall, journal: Mapping[str, EffectRow]) -> None:
        if (found := self._find(call, journal)) is None:
            return
        declared, *others = self._named(call.spec.name)
        if not others and declared.spec is call.spec and declared.has_one_key(call.arguments):
            self._old_keys[call.key] = found
        elif not any(one.may_give(found, call.arguments) for one in (declared, *others)):
            self._suspects[call.key] = found

    def _find(self, call: EffectCall, journal: Mapping[str, EffectRow]) -> str | None:
        for example, records in self._index(call).values():
            # Without the record's secret, it counts as alike. Comparing it then releases the run.
            alike = records.get(self._comparable(call, example, of_call=True), [])
            while alike and not self._is_free(journal.get(alike[-1].key)):
                alike.pop()
            if alike:
                return alike[-1].key
        return None

    def _is_free(self, effect: EffectRow | None) -> bool:
        """A failed record never matches, because a new key is the way past a permanent failure."""
        return effect is not None and effect.state is not EffectState.FAILED and effect.key not in self._used

    def _index(self, call: EffectCall) -> _Index:
        if (index := self._indexes.get(call.spec.name)) is None:
            index = self._indexes[call.spec.name] = {}
            own = [effect for effect in self._effects if effect.name == call.spec.name]
            # The last is preferred: a completed record, so that nothing is sent if another is in doubt.
            for effect in sorted(own, key=lambda effect: (effect.unsettled, effect.started_at), reverse=True):
                _, records = index.setdefault(effect.fingerprints.get(SEALED_BY), (effect, {}))
                records.setdefault(self._comparable(call, effect, of_call=False), []).append(effect)
        return index

    def _comparable(self, call: EffectCall, effect: EffectRow, *, of_call: bool) -> _Prints:
        """Return the fingerprints that aren't defaults, sealed as the record is. None without its secret."""
        stored, defaults = effect.fingerprints, {}
        with suppress(EncodingError):  # Such a default is one that no call can use.
            defaults = call.default_fingerprints()
        try:
            prints = self._seals.like(stored, call.fingerprints, effect.run_id) if of_call else stored
            return frozenset(prints.items() - self._seals.like(stored, defaults, effect.run_id).items())
        except OtherSecretError:
            return None
