"""Starting, stopping and reading the processes of the workers' tests."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import worker_app

from effectlog import EffectState, Run
from support import platforms
from support.forked import prepared
from support.polling import eventually, eventually_sync


@dataclass(frozen=True)
class Request:
    """One line of the requests file."""

    at: float
    pid: int
    what: str


class Process:
    """One started process."""

    def __init__(self, command: str, db: Path, requests: Path, options: dict[str, Any]) -> None:
        self.pipe, theirs = prepared().Pipe()
        self._process = prepared().Process(
            target=worker_app.main, args=(command, str(db), str(requests), options, theirs), daemon=True
        )
        self._process.start()
        theirs.close()

    def wait_until_ready(self) -> None:
        assert self.pipe.poll(20), "the process never became ready"
        assert self.pipe.recv() == "ready"

    @property
    def pid(self) -> int:
        pid = self._process.pid
        assert pid is not None
        return pid

    @property
    def exit_code(self) -> int | None:
        """None while it runs; minus the signal's number if one ended it."""
        return self._process.exitcode

    def signal(self, number: int) -> float:
        """Send a signal; the time it was sent."""
        sent = time.monotonic()
        platforms.send(self.pid, number)
        return sent

    def kill(self) -> float:
        sent = time.monotonic()
        platforms.kill(self.pid)
        self.wait()
        return sent

    def wait(self, timeout: float = 15) -> int | None:
        self._process.join(timeout)
        return self._process.exitcode

    def end(self) -> None:
        """Whatever state it is in."""
        if self._process.is_alive():
            self._process.kill()
        self._process.join()
        self._process.close()
        self.pipe.close()


async def completed(run: Run[Any], count: int) -> None:
    """Wait until so many effects of the run are recorded as completed."""
    await eventually(
        run.record,
        lambda record: sum(effect.state is EffectState.COMPLETED for effect in record.effects) >= count,
        interval=0.002,
    )


class Field:
    """One store, one requests file and the processes of a test."""

    def __init__(self, folder: Path) -> None:
        self.db = folder / "runs.db"
        self.file = folder / "requests"
        self._processes: list[Process] = []

    def start(self, command: str, **options: Any) -> Process:
        process = Process(command, self.db, self.file, options)
        self._processes.append(process)
        process.wait_until_ready()
        return process

    def worker(self, **options: Any) -> Process:
        return self.start("work", **options)

    def process(self, pid: int) -> Process:
        return next(process for process in self._processes if process.pid == pid)

    def requests(self) -> list[Request]:
        if not self.file.exists():
            return []
        rows = (line.split(" ", 2) for line in self.file.read_text(encoding="utf-8").splitlines())
        return [Request(float(at), int(pid), what) for at, pid, what in rows]

    def whats(self) -> list[str]:
        return [request.what for request in self.requests()]

    def wait_for(self, condition: Callable[[list[Request]], bool], timeout: float = 15.0) -> list[Request]:
        """Wait until the requests fulfil a condition."""
        return eventually_sync(self.requests, condition, timeout=timeout, interval=0.002)

    def end(self) -> None:
        for process in self._processes:
            process.end()
