"""Danger: a cure changes a key or a mark, so a run that 0.6 has begun pays twice or loses a decision."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import EIGHTH, FIRST, LATEST, environment_of

SHOP = Path(__file__).with_name("begun_runs.py")
CASES = {
    "a resend": {"0.6 plain card=kill": "card", "today plain": "card done"},
    "a resend under ignore=": {"0.6 ignoring card=kill": "card", "today ignoring": "card done"},
    "a lost answer": {
        "0.6 plain card=lost": "card LostAnswer",
        "today plain card=down": "card LostAnswer",
        "today plain": "card done",
    },
    "an approval": {"0.6 approved answer=approve": "held", "today approved": "card done"},
    "a child": {"0.6 child ship=kill": "card ship", "today child": "ship done"},
    "a child in doubt": {"0.6 child card=kill": "card", "today child": "card ship done"},
    "a rejected child": {
        "0.6 other_child ship=kill": "ship",
        "0.6 other_child answer=reject": "held",
        "today other_child": "EffectRejected",
    },
    "a caught conflict": {
        "0.6 conflict ship=down": "card ship ConnectionRefusedError",
        "today conflict cents=120 answer=reject": "held",
        "today conflict": "ship done",
    },
    "a fail-over, which 0.6 has recorded under the name": {
        "0.6 fail_over card=down ship=kill": "card wallet ship",
        "today fail_over answer=reject": "held",
        "today fail_over": "ship done",
    },
    "a reused key, whose error the task has caught": {
        "0.7 reused_key ship=kill": "ann ship",
        "today reused_key": "EffectConflict",
        "today reused_key cured=1 answer=approve": "held",
        "today reused_key cured=1": "bob ship done",
    },
    "a fact's reused key, whose error the task has caught": {
        "0.7 reused_fact ship=kill": "ann [wait-key-reused] ship",
        "today reused_fact": "ConfigurationError",
        "today reused_fact cured=1 answer=approve": "held",
        "today reused_fact cured=1": "bob ship done",
    },
    "a write into an argument, of which 0.7 has no note": {
        "0.7 written ship=kill": "card [changed-argument] ship",
        "today written": "ship done",
    },
    "two doubts": {
        "0.6 mails ann=lost bob=lost": "ann bob LostAnswer",
        "today mails ann=lost bob=lost": "bob ann LostAnswer",
        "today mails": "ann bob done",
    },
}
"""Calls in order, each with its build. Each gives its requests, its warnings and its end."""


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("case", CASES)
def test_the_run_goes_on_with_the_same_operation_ids(not_yet_made: str, case: str, tmp_path: Path) -> None:
    requests = set()
    for call, expected in CASES[case].items():
        build, *arguments = call.split()
        done = subprocess.run(
            [sys.executable, SHOP, not_yet_made, *arguments],
            cwd=tmp_path,
            env=os.environ if build == "today" else environment_of({"0.6": EIGHTH, "0.7": LATEST}[build]),
            capture_output=True,
            text=True,
            check=False,
        )
        lines = [line.removeprefix("request ").split() for line in done.stdout.splitlines()]
        assert sorted(line[0] for line in lines) == sorted(expected.split()), f"{call}: {done.stderr}"
        requests |= {tuple(line) for line in lines if line[1:]}
    assert len(requests) == len(dict(requests)), "one id for each effect"


# Danger: a run that 647e976 had begun can't go on, because today's build minds what that one did not.

PROGRAM = """
import os, signal, sys
from effectlog import EffectLog, durable_task, effect

@effect(key="pay")
def pay() -> int:
    return "ch_1"  # It never was what it is declared to be.

@effect(key="mail")
def mail() -> None:
    if "dies" in sys.argv:
        os.kill(os.getpid(), signal.SIGKILL)

@durable_task
def buy() -> str:
    charge = pay()
    mail()
    return charge

with EffectLog(sys.argv[1]) as log:
    print(log.sync.run(buy.with_options(idempotency_key="once")))
"""


@pytest.mark.slow
def test_a_result_that_was_never_as_declared_is_returned(not_yet_made: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)

    def run(environment: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "shop.py", not_yet_made, *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True, timeout=30, check=False
        )

    assert run(environment_of(FIRST), "dies").returncode == -signal.SIGKILL
    assert run(dict(os.environ)).stdout == "ch_1\n"
