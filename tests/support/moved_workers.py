"""Worker processes on a test's moved time, which send to its provider."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from support import ROOT
from support.platforms import Process


class Workers:
    """Processes of a program in ``tests/apps``."""

    def __init__(self, clock, provider, running: ExitStack) -> None:
        self.clock, self.provider, self.running = clock, provider, running
        self.program = "patient_worker.py"

    def start(self, environment: dict[str, str] | None = None) -> Process:
        words = [self.clock.store, self.clock.folder, str(self.provider.server_port)]
        command = [sys.executable, ROOT / "tests" / "apps" / self.program, *words]
        process = Process(command, cwd=self.clock.folder, env=environment, stdout=subprocess.PIPE, text=True)
        self.running.callback(process.communicate)
        self.running.callback(process.kill)
        assert process.stdout.readline() == "ready\n"
        return process


@pytest.fixture
def workers(clock, provider) -> Iterator[Workers]:
    with ExitStack() as running:
        yield Workers(clock, provider, running)
