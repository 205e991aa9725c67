"""Danger: a rule that replaces a warning strands a run of 0.7.0, or sends its effects again."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.released_builds import LATEST, environment_of


@pytest.mark.slow
def test_runs_with_a_stored_503_a_none_in_their_key_or_a_stray_queue_go_on(tmp_path: Path) -> None:
    def start(environment: Any, *arguments: str) -> tuple[Any, list[str]]:
        command = [sys.executable, Path(__file__).with_name("refused_shop.py"), *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), [line for line in done.stderr.splitlines() if " " not in line]

    before, ids_before = start(environment_of(LATEST))
    assert before == {
        "statuses": [503, None],
        "schedules": ["report"],
        "sent": ["charge finished", "ping", "ping"],
    }
    now, ids_now = start(os.environ, "corrected")
    sent = ["charge unfinished", "ship new", "ship old"]
    assert now == {"statuses": [503, 503], "schedules": ["report"], "sent": sent}
    assert ids_now == ids_before[1:] != []
