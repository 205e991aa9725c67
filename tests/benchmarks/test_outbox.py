"""The outbox's benchmark runs. It fails unless each mail arrives exactly once."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite")
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_each_backend_delivers_every_mail(store: str) -> None:
    command = [sys.executable, *f"-m benchmarks.outbox --mails 10 --rounds 1 --store {store}".split()]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    names = [line.split("|")[1].strip() for line in done.stdout.strip().splitlines()[2:]]
    assert names == ["bare SMTP", "django-mailer", "outbox", "outbox / django-mailer"]
