"""A page's own code in the test's process, with a moved clock and a provider that goes down."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from types import ModuleType

import pytest

from effectlog import EffectLog
from effectlog._core.decorators.registry import _tasks
from support.down_provider import Provider
from support.moved_time import HOUR, MINUTE, MovedTime
from support.polling import eventually_sync

OUTAGE = 10 * MINUTE


class Scene:
    """What surrounds the page's code. Its log gets the test's store and clock from ``effectlog_store``."""

    def __init__(self, log: EffectLog, clock: MovedTime, provider: Provider, patch: pytest.MonkeyPatch):
        self.log, self.clock, self.provider, self._patch = log, clock, provider, patch

    def load(self, name: str, code: str, edits: Mapping[str, str] | None = None) -> ModuleType:
        """Import the code. The edits replace its stand-ins, and may use ``send``, the provider's client."""
        for old, new in (edits or {}).items():
            assert code.count(old) == 1, f"{name} of the page no longer has {old!r}"
            code = code.replace(old, new)
        for task in re.findall(
            r'@durable_task\(name="(\w+)"', code
        ):  # Another test's import may have the name.
            _tasks.specs.pop(task, None)
            _tasks._known.pop(task, None)
        module = ModuleType(name)
        (file := self.clock.folder / f"{name}.py").write_text(code, encoding="utf-8")
        vars(module).update(send=self.provider.call, __file__=str(file))
        self._patch.setitem(sys.modules, name, module)
        exec(compile(code, file, "exec", dont_inherit=True), vars(module))
        return module

    def states(self) -> list[str]:
        return [run.state for run in self.log.sync.list_runs()]

    def let_workers_finish(self) -> None:
        """Move the clock from one attempt to the next, until each run has ended or is held."""
        eventually_sync(self.states)
        asyncio.run(self.clock.work(self.log))

    def forget_keys_after_30_hours(self) -> None:
        """Call this while no worker is running, or its resend could arrive between the two steps."""
        self.provider.keys.clear()
        self.clock.advance(30 * HOUR)


@contextmanager
def running_main(module: ModuleType) -> Iterator[None]:
    """Run a script beside the test. Load it with the edit ``AS_MAIN``."""
    ended: Future[None] = Future()

    def main() -> None:
        try:
            ended.set_result(module.main())
        except BaseException as error:
            ended.set_exception(error)

    Thread(target=main, daemon=True).start()
    yield
    ended.result(30)


AS_MAIN = {'if __name__ == "__main__":': "def main():"}


@pytest.fixture
def movable_clock(tmp_path: Path) -> MovedTime:
    """In place of effectlog's fixture, whose clock doesn't know when the next run is due."""
    return MovedTime(str(tmp_path / "effects.db"), tmp_path)


@pytest.fixture
def clock(movable_clock: MovedTime) -> MovedTime:
    return movable_clock


@pytest.fixture
def scene(
    own_schedules: None,
    effectlog_store: Path,
    effect_log: EffectLog,
    clock: MovedTime,
    provider: Provider,
    monkeypatch: pytest.MonkeyPatch,
) -> Scene:
    return Scene(effect_log, clock, provider, monkeypatch)
