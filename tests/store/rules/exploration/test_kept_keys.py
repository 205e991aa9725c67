"""Danger: the explorer misses a fault in the rule for kept keys, or never plays such a purge on a store."""

import pytest
from msgspec.structs import replace
from store.rules.exploration.ledger import PURGES, Purged
from store.rules.exploration.played import sampled
from store.rules.exploration.scopes import DEFAULT, PLAYED
from store.rules.exploration.search import Search

from effectlog.store.rules import kept_keys

SCOPE = DEFAULT["kept keys"]._replace(exactly=False)


@pytest.mark.parametrize("fault", [{"keep_keys": None}, {"keep_keys": 1e9}, {"erase": False}])
def test_a_wrong_key_is_caught(fault, monkeypatch):
    def faulty(key, runs, command, now, real=kept_keys.after_purge, **more):
        return real(key, runs, replace(command, **fault), now, **more)

    monkeypatch.setattr(kept_keys, "after_purge", faulty)
    assert "left another key" in str(Search(SCOPE, most_states=200, progress=False).run().broken)


def test_kept_keys_are_among_the_played_traces():
    assert SCOPE in PLAYED
    (search := Search(SCOPE, most_states=1_000, progress=False)).run()
    played = {step.command for trace in sampled(search, 80) for step in trace if type(step.command) is Purged}
    assert played == set(PURGES.values())
