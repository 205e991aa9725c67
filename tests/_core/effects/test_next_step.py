"""What the journal says to the next call under a key, as a table."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from effectlog import EffectConflict, effect
from effectlog._base.model import EffectState, Policy
from effectlog._core.decorators.registry import declared_effect
from effectlog._core.decorators.spec import EffectCall
from effectlog._core.effects.replay import Action, action_for
from effectlog.store.rows import EffectRow

STARTED, COMPLETED, FAILED = EffectState.STARTED, EffectState.COMPLETED, EffectState.FAILED


@effect(key="charge:{order}", name="a charge in a table")
def charge(order: str, cents: int = 100) -> None:
    del order, cents


def call(fingerprints: dict[str, str], defaults: dict[str, str] | None = None) -> EffectCall:
    spec: Any = declared_effect("a charge in a table")
    return EffectCall(spec, "charge:7", fingerprints, lambda: defaults or {}, charge, ("7",), {}, None)


def row(state: EffectState, *, final: bool = False, **changes: Any) -> EffectRow:
    values: dict[str, Any] = {"fingerprints": {"order": "o", "cents": "c"}, "name": "a charge in a table"}
    values |= changes
    return EffectRow(
        "run", "charge:7", operation_id="id", policy=Policy.RESEND, state=state, final=final, **values
    )


@pytest.mark.parametrize(
    ("effect_row", "expected"),
    [
        (None, Action.SEND),
        (row(COMPLETED), Action.REPLAY),
        (row(STARTED), Action.DOUBT),
        (row(FAILED, final=True), Action.RERAISE),
        (row(FAILED), Action.SEND),
    ],
)
def test_the_recorded_effect_state_decides_the_next_step(
    effect_row: EffectRow | None, expected: Action
) -> None:
    assert action_for(effect_row, call({"order": "o", "cents": "c"})) is expected


@pytest.mark.parametrize("state", [STARTED, COMPLETED, FAILED])
@pytest.mark.parametrize(
    ("stored", "given", "defaults", "differs"),
    [
        (
            {"order": "o"},
            {"order": "o", "cents": "c"},
            {"cents": "c"},
            [],
        ),  # A new parameter with its default.
        ({"order": "o", "cents": "c"}, {"order": "o"}, {}, ["cents"]),
        ({"order": "o"}, {"order": "o", "cents": "d"}, {"cents": "c"}, ["cents"]),
        ({"order": "o", "cents": "c"}, {"order": "p", "cents": "d"}, {}, ["cents", "order"]),
    ],
)
def test_changed_arguments_conflict_unless_a_new_parameter_has_its_default(
    state: EffectState,
    stored: dict[str, str],
    given: dict[str, str],
    defaults: dict[str, str],
    differs: list[str],
) -> None:
    if not differs:
        action_for(row(state, fingerprints=stored), call(given, defaults))
        return
    with pytest.raises(EffectConflict) as caught:
        action_for(row(state, fingerprints=stored), call(given, defaults))
    assert sorted(caught.value.parameters) == differs
    assert "it must still return the old key for the first call" in str(caught.value)
    assert caught.value.effect_key == "charge:7"


@pytest.mark.parametrize("state", [STARTED, COMPLETED, FAILED])
def test_another_effect_function_under_the_same_key_conflicts(state: EffectState) -> None:
    advice = "declare name='a refund'.*leave the other's as it is: this run would send a refund"
    with pytest.raises(EffectConflict, match=advice):
        action_for(row(state, name="a refund"), call({"order": "o", "cents": "c"}))


def test_an_argument_that_is_ignored_now_is_not_compared_with_its_record() -> None:
    """As the conflict's message advises."""
    ignoring = replace(call({"order": "o"}).spec, ignore=frozenset({"cents"}))
    assert action_for(row(COMPLETED), replace(call({"order": "o"}), spec=ignoring)) is Action.REPLAY
