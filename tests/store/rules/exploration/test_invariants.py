"""No order in which owners, crashes, pauses, late answers and people meet breaks a promise, or leaves a run
waiting for nothing.

The production rules and the production code of an effect call are run through every order within each scope.
"""

from __future__ import annotations

import pytest
from store.rules.exploration.scopes import DEFAULT, LARGE, OPEN, WHOLE
from store.rules.exploration.search import Search

IN_THE_CORE = ["hold, swallowed errors", "resend"]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_THE_CORE else pytest.mark.slow) for name in DEFAULT]
)
def test_no_order_of_events_breaks_a_promise(name: str) -> None:
    found = Search(DEFAULT[name]).run()
    story = "\n  ".join([found.broken, *(move.text for move in found.trace)])
    assert not found.broken, story
    assert found.complete
    print(f"{name}: {found.states:,} states, {found.transitions:,} transitions")
    assert found.windows == OPEN.get(name, set())


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", LARGE)
def test_no_longer_order_of_events_breaks_a_promise(name: str) -> None:
    found = Search(LARGE[name], most_states=3_000_000 if name == WHOLE else 1_000_000).run()
    story = "\n  ".join([found.broken, *(move.text for move in found.trace)])
    assert not found.broken, story
    assert found.complete or name != WHOLE
