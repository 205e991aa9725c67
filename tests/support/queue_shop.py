"""The files that docs/guides/task_queues.md tells its reader to save, and the processes that run them."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Self

from effectlog import EffectLog, RunRecord
from support.polling import eventually_sync

PAGE = Path(__file__).parents[2] / "docs" / "guides/task_queues.md"
_GATE = """
def gate(order):
    from pathlib import Path
    if order.startswith("declined"):
        raise ValueError("the card was declined")
    if Path(f"{order}.shut").exists():
        Path(f"{order}.shut").rename(f"{order}.passed")  # Only the first request stops here.
        Path(f"{order}.pid").write_text(str(os.getpid()))
        deadline = time.monotonic() + 120  # RQ's children leave the process group that a test kills.
        while Path(f"{order}.passed").exists() and time.monotonic() < deadline:
            time.sleep(0.01)
"""


def until[T](look: Callable[[], T | None], patience: float = 40.0) -> T:
    """Return the first true value of ``look``."""
    return eventually_sync(look, timeout=patience, interval=0.02)


class QueueShop:
    """The page's application. Where its reader gets ten seconds for a kill, a charge stops at a gate.

    Resends don't wait, and the queues retry three times. ``test_outages.py`` has the page's own retries.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {"EFFECTLOG_STORE": str(folder / "shop.db")}
        self._processes: list[subprocess.Popen[bytes]] = []
        blocks = re.findall(
            r"^```py\w*\n# (\w+\.py)\n(.*?)^```", PAGE.read_text("utf-8"), re.MULTILINE | re.DOTALL
        )
        for name, code in blocks:
            (folder / name).write_text(code)
        self.edit("shop.py", "time.sleep(10)", "gate(order)")
        self.edit("shop.py", "retention=", "settle=0, retention=")
        self.edit("tasks.py", "countdown=60, max_retries=720", "countdown=0, max_retries=3")
        self.edit("jobs.py", "max=720, interval=60", "max=3")
        self.append("shop.py", _GATE)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            self.kill(process)
        print(self.output())

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.folder / name).read_text()
        assert text.count(old) == 1, f"{name} of the page no longer has {old!r}"
        (self.folder / name).write_text(text.replace(old, new))

    def append(self, name: str, code: str) -> None:
        with (self.folder / name).open("a") as file:
            file.write(code)

    def hold_doubts(self) -> None:
        self.edit("shop.py", 'key="charge:{order}"', 'key="charge:{order}", in_doubt="hold"')

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start Python with these arguments, in a process group of its own."""
        with (self.folder / "output.txt").open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, "-u", *arguments],
                cwd=self.folder,
                env=os.environ | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        """Send SIGKILL to the process and its children."""
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def output(self) -> str:
        return self._read("output.txt")

    def shut_gate(self, order: str) -> None:
        (self.folder / f"{order}.shut").touch()

    def at_gate(self, order: str) -> int:
        """Wait until the provider has accepted the charge. Return the pid that waits for the response."""
        return int(until(lambda: self._read(f"{order}.pid")))

    def open_gate(self, order: str) -> None:
        (self.folder / f"{order}.passed").unlink()

    def requests(self, what: str) -> list[str]:
        """The operation id of each such request that the provider has received."""
        lines = (line.rpartition(" ") for line in self._read("requests.txt").splitlines())
        return [operation for request, _, operation in lines if request == what]

    def run(self, key: str) -> RunRecord:
        with EffectLog(self.environment["EFFECTLOG_STORE"], check_store=False) as log:
            (record,) = log.sync.list_runs(idempotency_key=key)
            return record

    def check_resumed(self, key: str, order: str, result: object) -> None:
        """After a kill at the gate, only the charge was sent again, and with its first operation id."""
        assert len(self.requests(f"reserve {order}")) == 1
        assert self.requests(f"charge {order}") == [result, result]
        assert [attempt.outcome for attempt in self.run(key).attempts] == ["expired", "succeeded"]

    def resolve(self, key: str, order: str) -> None:
        """Record that the provider has applied the charge."""
        answer = ["--applied-text", "ch_123", "--by", "ann"]
        command = ["effectlog", "resolve", self.run(key).id, f"charge:{order}", *answer]
        assert self.start("-m", *command).wait(30) == 0

    def _read(self, name: str) -> str:
        file = self.folder / name
        return file.read_text() if file.exists() else ""
