"""Decides an effect call's next step from its journal record, without I/O."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING

from effectlog.errors import EffectConflict
from effectlog.keys import Seals, differing, is_same_function
from effectlog.model import EffectState

if TYPE_CHECKING:
    from effectlog.decorators.spec import EffectCall
    from effectlog.store.rows import EffectRow


_UNKEYED = Seals()


class Answer(Enum):
    """The next step for an effect call, according to the journal."""

    SEND = "send"
    """The journal has no record, or only definite failures that may be retried."""
    REPLAY = "replay"
    """A result is recorded."""
    RERAISE = "reraise"
    """The effect failed permanently."""
    DOUBT = "doubt"
    """An earlier request has no outcome."""


def answer(effect: EffectRow | None, call: EffectCall, seals: Seals = _UNKEYED) -> Answer:
    """Return the next step for a call, given its journal record.

    Raises EffectConflict if the key was used by another effect function or with other arguments. Raises
    OtherSecretError if the secret needed to compare the arguments is missing.
    """
    if effect is None:
        return Answer.SEND
    check_same(effect, call, seals)
    if effect.state is EffectState.COMPLETED:
        return Answer.REPLAY
    if effect.state is EffectState.STARTED:
        return Answer.DOUBT
    return Answer.RERAISE if effect.final else Answer.SEND


def check_same(effect: EffectRow, call: EffectCall, seals: Seals) -> None:
    """Raise EffectConflict if the record belongs to a different function or different arguments."""
    if not is_same_function(effect.name, call.spec.name):
        raise EffectConflict(
            f"effect key {call.key!r} of run {effect.run_id} belongs to {effect.name}, and was now used by "
            f"{call.spec.name}, which was not called. Give {call.spec.name} a key of its own and leave the other's "
            f"as it is: this run would send {effect.name} again under a new one. After a rename give the old name "
            "as name=",
            run_id=effect.run_id,
            effect_key=call.key,
            parameters=[],
        )
    stored = effect.fingerprints
    given = seals.like(stored, call.fingerprints, effect.run_id)
    if stored == given:
        return
    defaults = seals.like(stored, call.default_fingerprints(), effect.run_id)
    names = differing(stored, given, defaults)
    if names:
        was = {name: stored.get(name, "absent") for name in names}
        now = {name: given.get(name, "absent") for name in names}
        raise EffectConflict(
            f"effect {call.spec.name} of run {effect.run_id} was recorded under key {call.key!r} with "
            f"another {', '.join(names)} (fingerprints {was}, now {now}), so it was not called again. If "
            "both calls are one operation, list the arguments that may differ in ignore=, and retry the "
            "run. If not, add the differing values to the key, for new runs alone: this run has its record "
            "under the old key, and would send the recorded call again under a new one",
            run_id=effect.run_id,
            effect_key=call.key,
            parameters=names,
        )
