"""Danger: a run that 0.7.0 has begun on one way gets a request of the other, or stops for no reason."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import LATEST, environment_of

SHOP = Path(__file__).with_name("two_ways.py")
CASES = {
    "a fail-over, killed": {"fail_over a=down save=kill": "a b", "fail_over": "ship done"},
    "a fail-over and a later error": {
        "fail_over a=down ship=down": "a b ship failed",
        "fail_over": "ship done",
    },
    "a fail-over that 0.7 has lifted": {
        "fail_over a=down save=bug": "a b failed",
        "fail_over answer=reject": "held",
        "fail_over": "ship done",
    },
    "both down": {"fail_over a=down b=down": "a b failed", "fail_over": "a ship done"},
    "a finished fallback for a doubt": {"fail_over a=lost save=bug": "a b failed", "fail_over": "ship done"},
    "a begun fallback for a doubt": {"fail_over a=lost b=kill": "a b", "fail_over": "b ship done"},
    "a refused fallback for a doubt": {"fail_over a=lost b=down": "a b failed", "fail_over": "a ship done"},
    "a begun refund": {
        "refund ship=down refund=kill": "charge ship refund",
        "refund answer=reject": "refund held",
        "refund": "failed",
    },
    "a refund for a doubt": {"refund ship=lost": "charge ship refund failed", "refund": "held"},
    "best-effort work": {
        "best_effort track=lost ship=down": "track charge ship failed",
        "best_effort": "ship done",
    },
    "an alert": {"alerts a=lost": "a page failed", "alerts": "a done"},
    "a group": {"loop a=lost b=down": "a b c failed", "loop": "a b done"},
    "a group with a doubt after a refusal, which may be its fallback": {
        "loop a=down b=lost": "a b c failed",
        "loop answer=approve": "held",
        "loop": "a b done",
    },
    "a killed loop": {"loop a=down c=kill": "a b c", "loop": "c a done"},
    "an early return": {
        "guarded mail=down": "charge mail failed",
        "guarded paid=yes": "held",
    },
}
"""The first call is 0.7.0's, and the others are this build's. Each gives its requests and its end."""


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("case", CASES)
def test_the_run_gets_no_request_of_another_way(not_yet_made: str, case: str, tmp_path: Path) -> None:
    requests = set()
    for number, (call, expected) in enumerate(CASES[case].items()):
        command = [sys.executable, SHOP, not_yet_made, *call.split()]
        environment = os.environ if number else environment_of(LATEST)
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        lines = [line.split() for line in done.stdout.splitlines()]
        assert " ".join(line[0] for line in lines) == expected, f"{call}: {done.stderr}"
        requests |= {tuple(line) for line in lines if line[1:]}
    assert len(requests) == len(dict(requests)), "one id for each effect"
