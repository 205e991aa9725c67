"""Danger: the rule against copies lets some run send more than 0.7.0 did."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.released_builds import LATEST, environment_of

PROGRAMS = Path(__file__).with_name("keyless_runs.py")


@pytest.mark.slow
@pytest.mark.parametrize(("first", "count"), [(0, 150), pytest.param(150, 3000, marks=pytest.mark.long)])
def test_no_keyed_or_enqueued_run_sends_more_than_under_the_last_release(
    first: int, count: int, tmp_path: Path
) -> None:
    def requests(build: str, environment: dict[str, str]) -> Counter[str]:
        (folder := tmp_path / build).mkdir()
        command = [sys.executable, PROGRAMS, str(first), str(count)]
        return Counter(json.loads(subprocess.check_output(command, cwd=folder, env=environment)))

    with ThreadPoolExecutor() as pool:
        before, now = pool.map(requests, ["before", "now"], [environment_of(LATEST), os.environ])
    print(f"{count} runs: {before.total()} requests before, and {now.total()} now")
    assert now - before == Counter()
    assert now.total() < 0.9 * before.total(), "the programs must meet the rule"
