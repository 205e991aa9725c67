"""An explorer that misses planted faults proves nothing: each of these is caught, by a shortest trace that is
printed.

They are mutants of the production code itself: of the rules, and of the order in which their callers do
things.
"""

from __future__ import annotations

import pytest
from store.rules.exploration.hunt import FAR, caught_in, mutants_named
from store.rules.exploration.mutable import MUTABLE
from store.rules.exploration.mutants import Mutant
from store.rules.exploration.planted import AGAINST_UNDO, PLANTED
from store.rules.exploration.scopes import QUICK
from store.rules.exploration.survivors import excused
from store.rules.exploration.world import Game


def test_each_excused_mutant_belongs_to_a_function_that_is_still_mutated() -> None:
    assert excused() <= {function.__qualname__ for function in MUTABLE}


@pytest.fixture(scope="module")
def mutants() -> dict[str, Mutant]:
    return mutants_named([*PLANTED, *AGAINST_UNDO])


@pytest.mark.gate_runs("*0")
@pytest.mark.parametrize(("name", "scope"), PLANTED.items(), ids=range(len(PLANTED)))
def test_a_planted_fault_is_caught(name: str, scope: str, mutants: dict[str, Mutant]) -> None:
    assert name in mutants, "the code has changed: plant this fault anew, or take it out"
    caught = caught_in(mutants[name], scope) or caught_in(
        mutants[name], scope, most_states=FAR // 2, progress=True
    )
    assert caught is not None, f"{name} survives: {mutants[name].change}"
    print(f"{name}: {mutants[name].change}\n{caught.promise}:\n  " + "\n  ".join(caught.trace))


@pytest.mark.gate_runs("*0")
@pytest.mark.parametrize("name", AGAINST_UNDO, ids=range(len(AGAINST_UNDO)))
def test_each_promise_about_undo_can_fail(name: str, mutants: dict[str, Mutant]) -> None:
    assert name in mutants, "the code has changed: plant this fault anew, or take it out"
    scope, promise = AGAINST_UNDO[name]
    caught = caught_in(mutants[name], scope)
    assert caught is not None, f"{name} survives: {mutants[name].change}"
    print(f"{name}: {mutants[name].change}\n{caught.promise}:\n  " + "\n  ".join(caught.trace))
    assert promise in caught.promise


def test_a_request_after_an_undo_is_caught(mutants: dict[str, Mutant]) -> None:
    # A search would stop sooner, at a request without a live fence.
    game = Game(QUICK["undo by operators"])
    world = game.begin()
    with mutants["effects.start: skip if 1"].planted():
        for text in (
            "p0 claims: attempt 1",
            "an operator does force cancel",
            "an operator's undo lands: the run is cancelled",
            "started of attempt 1 lands",
        ):
            move = next(move for move in game.moves(world) if move.text == text)
            world = move.after
    assert move.broken == "a request was started after the undo had begun"
