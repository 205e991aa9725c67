"""Danger: some program that no test's author has thought of pays twice, or never finishes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from support.platforms import not_on_windows
from system.programs.lent_drawing import draw_lending
from system.programs.operating import Mode
from system.programs.oracle import FAULTS, Verdict
from system.programs.sabotage import LENT_SABOTAGES, SABOTAGES
from system.programs.shapes import LENT_SHAPES, SHAPES
from system.programs.tree import Enqueue, Gather, Program, find

pytestmark = [pytest.mark.slow, not_on_windows("Windows has no fork")]

TESTS = Path(__file__).parents[2]
PINNED = [
    (Mode.REJECT, "sqlite", "0:50"),
    (Mode.REJECT, "sqlite", "50:100"),
    (Mode.APPROVE, "sqlite", "100:140"),
    (Mode.FAIL, "sqlite", "140:200"),
    (Mode.REJECT, "postgres", "200:215"),
    (Mode.FAIL, "postgres", "215:230"),
]
NIGHTLY = [
    pytest.param(mode, store, seeds, marks=[pytest.mark.long, pytest.mark.timeout(3600)])
    for mode in Mode
    for store, seeds in [
        ("sqlite", "1000:1500"),
        ("sqlite", "1500:2000"),
        ("sqlite", "2000:2500"),
        ("sqlite", "2500:3000"),
        ("postgres", "3000:3200"),
    ]
]
MISJUDGED = {(Mode.FAIL, seed) for seed in ("1209", "2482", "2711")}
"""A conflict stops the second way, and the run is undone. The oracle takes that undo for a branch."""
LISTED = {"1586"}
"""The same effect is called outside the handler, and then a group is raised. ``limits.md`` lists that."""
NOTICED = {
    "no-divergence-check": ("87", Mode.REJECT, Verdict.UNANNOUNCED),
    "runs-are-no-steps": ("87", Mode.REJECT, Verdict.UNANNOUNCED),
    "runs-need-no-approval": ("101", Mode.REJECT, Verdict.UNANNOUNCED),
    "no-replay-of-results": ("2", Mode.FAIL, Verdict.TWICE),
    "every-doubt-is-resent": ("9", Mode.FAIL, Verdict.TWICE),
    "refused-resend-is-not-sent": ("1171", Mode.FAIL, Verdict.UNANNOUNCED),
    "no-replay-of-refusals": ("15", Mode.FAIL, Verdict.GAVE_UP),
}
"""For each sabotage, the seed of a program without concurrency, a mode, and the verdict that it then gets."""
LENT_PINNED = [
    (Mode.FAIL, "sqlite", range(60)),
    (Mode.REJECT, "sqlite", range(100, 125)),
    (Mode.FAIL, "postgres", range(200, 212)),
]
LENT_NOTICED = {
    "other-values-are-not-checked": {
        "card-in-key": Verdict.TWO_CARDS,
        "reordered-steps": Verdict.TWO_CARDS,
        "card-after-invoice": Verdict.UNANNOUNCED,
        "other-enqueue": Verdict.UNANNOUNCED,
    },
    "doubts-are-failures": {"key-in-doubt": Verdict.TWO_CARDS},
    "no-second-try": {"another-card": Verdict.BLOCKED},
    "lent-values-are-stored": {"another-card": Verdict.LEAKED},
}


@pytest.fixture
def execute(tmp_path: Path):
    """Use the command line, because pytest's own process has threads and can't fork safely."""

    def execute(*arguments: str) -> dict[str, tuple[str, str]]:
        report = tmp_path / "report.json"
        report.unlink(missing_ok=True)
        command = [sys.executable, "-m", "system.programs", "--jobs=3", f"--report={report}", *arguments]
        paths = os.pathsep.join(map(str, [TESTS.parent, TESTS]))
        with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": paths}, process_group=0) as process:
            try:
                process.wait()
            finally:
                with suppress(ProcessLookupError):  # At the time limit, its own children must end too.
                    os.killpg(process.pid, signal.SIGKILL)
        return json.loads(report.read_text())

    return execute


@pytest.mark.gate_runs("*-sqlite-0:50")
@pytest.mark.parametrize(("mode", "store", "seeds"), PINNED + NIGHTLY)
def test_no_program_pays_twice_unannounced_or_hangs(execute, mode: Mode, store: str, seeds: str) -> None:
    report = execute(seeds, f"--mode={mode}", f"--store={store}")
    known = [seed for seed in report if seed in LISTED or (mode, seed) in MISJUDGED]
    report = {seed: end for seed, end in report.items() if seed not in known or end[0] != Verdict.UNANNOUNCED}
    faults = [story for verdict, story in report.values() if verdict in FAULTS]
    assert not faults, "\n".join(faults)
    # A product that failed or stopped every run would have no fault either.
    assert sum(verdict == Verdict.RIGHT for verdict, _ in report.values()) > len(report) / 4


@pytest.mark.parametrize("mode", Mode)
def test_each_known_shape_takes_a_second_way_only_after_an_approval(execute, mode: Mode) -> None:
    stopped = [
        {Mode.REJECT: Verdict.STOPPED, Mode.APPROVE: Verdict.ANNOUNCED, Mode.FAIL: Verdict.GAVE_UP}[mode]
    ]
    allowed = {
        name: [Verdict.RIGHT] for name in ("refused-resend", "declared-fail-over", "undeclared-fail-over")
    }
    allowed["race"] = [*stopped, Verdict.RIGHT]  # On a busy machine, the slow request may win both times.
    for shape, (verdict, story) in execute(*SHAPES, f"--mode={mode}").items():
        assert verdict in allowed.get(shape, stopped), story


@pytest.mark.gate_runs("no-divergence-check", "no-replay-of-results")
@pytest.mark.parametrize("sabotage", SABOTAGES)
def test_the_oracle_notices_a_broken_product(execute, sabotage: str) -> None:
    seed, mode, expected = NOTICED[sabotage]
    verdict, story = execute(seed, f"--mode={mode}", f"--sabotage={sabotage}")[seed]
    assert verdict == expected, story


@pytest.mark.nightly
@pytest.mark.parametrize("mode", [Mode.FAIL, Mode.REJECT])
def test_the_same_programs_pass_without_sabotage(execute, mode: Mode) -> None:
    seeds = [seed for seed, its_mode, _ in NOTICED.values() if its_mode is mode]
    for verdict, story in execute(*seeds, f"--mode={mode}").values():
        assert verdict in (Verdict.RIGHT, Verdict.STOPPED), story


def is_sequential(program: Program) -> bool:
    return program.executed_by != "two callers" and not any(find(program, Gather | Enqueue))


@pytest.mark.gate_runs("reject-sqlite-*")
@pytest.mark.parametrize(("mode", "store", "seeds"), LENT_PINNED)
def test_changing_values_cause_no_second_way(execute, mode: Mode, store: str, seeds: range) -> None:
    chosen = [str(seed) for seed in seeds if is_sequential(draw_lending(seed))]
    report = execute(*chosen, "--lent", f"--mode={mode}", f"--store={store}")
    faults = [story for verdict, story in report.values() if verdict in FAULTS]
    assert not faults, "\n".join(faults)
    blocked = [story for verdict, story in report.values() if verdict == Verdict.BLOCKED]
    assert len(blocked) <= len(report) / 5, "\n".join(blocked)


@pytest.mark.gate_runs("fail")
@pytest.mark.parametrize("mode", [Mode.FAIL, Mode.REJECT])
def test_some_call_finishes_each_known_shape_with_lent_values(execute, mode: Mode) -> None:
    for verdict, story in execute(*LENT_SHAPES, f"--mode={mode}").values():
        assert verdict in (Verdict.RIGHT, Verdict.STOPPED), story


@pytest.mark.gate_runs("other-values-are-not-checked-sqlite")
@pytest.mark.parametrize(
    ("sabotage", "store"),
    [*((name, "sqlite") for name in LENT_SABOTAGES), ("lent-values-are-stored", "postgres")],
)
def test_the_oracle_notices_broken_lending(execute, sabotage: str, store: str) -> None:
    expected = LENT_NOTICED[sabotage]
    for shape, (verdict, story) in execute(*expected, f"--sabotage={sabotage}", f"--store={store}").items():
        assert verdict == expected[shape], story


@pytest.mark.nightly
def test_shrinking_keeps_the_verdict_and_drops_the_rest(execute, capfd: pytest.CaptureFixture[str]) -> None:
    execute("refund-by-tasks", "--shrink", "--mode=approve")
    printed = capfd.readouterr().out
    assert f"--mode approve: {Verdict.ANNOUNCED}" in printed
    assert (printed.count("@durable_task"), printed.count("@effect")) == (1, 2)
