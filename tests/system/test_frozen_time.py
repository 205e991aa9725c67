"""Danger: a user's test hangs or stores other values under freezegun or time-machine.

Each freeze has its own process, because it affects every thread and loaded module.
"""

import subprocess
import sys
import time
from types import ModuleType

import pytest
from support import APPS
from support.snippets import run_snippet

from effectlog import EffectLogWarning, clock
from effectlog._base.internals.of_freezegun import patch_freezegun
from effectlog.testing import MovableClock

pytestmark = pytest.mark.slow


def passes(app: str, *words: str) -> None:
    done = subprocess.run([sys.executable, APPS / app, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("imported", ["before", "inside"])
def test_frozen_dates_have_the_bytes_fingerprints_and_keys_of_real_ones(imported: str) -> None:
    passes("frozen_dates.py", imported)


@pytest.mark.parametrize("tool", ["freezegun", "ticking", "real_asyncio", "time-machine"])
def test_retries_waits_and_timeouts_end(tool: str) -> None:
    passes("frozen_time.py", tool, ":memory:", "waits", "retries", "worker")


def test_retries_waits_and_timeouts_end_on_postgres(postgres_database: str) -> None:
    passes("frozen_time.py", "freezegun", postgres_database, "waits", "retries", "worker")


@pytest.mark.parametrize("tool", ["freezegun", "time-machine"])
def test_tasks_and_records_have_the_time_that_the_test_sets(tool: str) -> None:
    passes("frozen_time.py", tool, ":memory:", "stands_still", "delay", "keeps_its_lease")


def test_freezegun_still_rules_the_programs_clocks() -> None:
    passes("frozen_time.py", "freezegun", ":memory:", "leaves_the_program_alone")


def test_djangos_run_tasks_sends_mail_and_retries() -> None:
    passes("frozen_time.py", "freezegun", ":memory:", "outbox")


AFTER_A_FREEZE = """
from effectlog import Destination, EffectLog, Rate, durable_task, effect
from freezegun import freeze_time

@durable_task(key="{number}")
@effect(key="mail", in_doubt="hold", destination=Destination("mail", on_repeat="ignores", rate=Rate(1, 0.2)))
def mail(number): ...

with EffectLog(":memory:") as log:
    with freeze_time("2030-01-31"):
        mail(1), mail(2), mail(3)
    mail(4), mail(5)
"""


def test_a_rate_limits_queue_does_not_outlast_the_freeze(tmp_path) -> None:
    done = run_snippet(AFTER_A_FREEZE, tmp_path)
    assert done.returncode == 0, done.stderr


def test_an_unknown_freezegun_is_told_to_tick() -> None:
    with pytest.warns(EffectLogWarning, match="tick=True"):
        patch_freezegun(ModuleType("freezegun.api"))


def test_a_coarse_clock_neither_gains_nor_goes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    system, exact, last = clock.SystemClock(), 0.0, 0.0
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: exact * 64 // 1 / 64)  # Windows has 64 steps a second.
        patch.setattr(time, "perf_counter", lambda: exact)
        for _ in range(100):
            clock.let_pass(system, 1.0)
            exact += 3 / 1024
            assert last <= (last := system.wall()) <= exact


def test_a_movable_clock_stands_still_while_a_caller_waits() -> None:
    clock.let_pass(movable := MovableClock(5.0), 1.0)
    assert movable.wall() == 5.0
