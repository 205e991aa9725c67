"""An explorer that misses planted faults proves nothing: each of these is caught, by a shortest trace that is
printed.

They are mutants of the production code itself: of the rules, and of the order in which their callers do
things.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from exploration.hunt import FAR, caught_in, mutants_named
from exploration.mutable import MUTABLE
from exploration.planted import PLANTED
from exploration.survivors import excused

if TYPE_CHECKING:
    from exploration.mutants import Mutant


def test_what_may_survive_is_still_there() -> None:
    assert excused() <= {function.__qualname__ for function in MUTABLE}


@pytest.fixture(scope="module")
def mutants() -> dict[str, Mutant]:
    return mutants_named(PLANTED)


@pytest.mark.parametrize(("name", "scope"), PLANTED.items(), ids=range(len(PLANTED)))
def test_a_planted_fault_is_caught(name: str, scope: str, mutants: dict[str, Mutant]) -> None:
    assert name in mutants, "the code has changed: plant this fault anew, or take it out"
    caught = caught_in(mutants[name], scope) or caught_in(
        mutants[name], scope, most_states=FAR // 2, progress=True
    )
    assert caught is not None, f"{name} survives: {mutants[name].change}"
    print(f"{name}: {mutants[name].change}\n{caught.promise}:\n  " + "\n  ".join(caught.trace))
