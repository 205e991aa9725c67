"""Keeps the tasks of one test out of the others, because a worker serves every task of its process.

It would follow another test's schedule, in whatever store it has, at the full hour. And each of its claims
would name a thousand tasks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from effectlog._core.decorators.registry import _tasks, registered

_put_away: dict[str, dict[str, tuple[Any, Any]]] = defaultdict(dict)
"""A file of tests: the registry's entries for its tasks, while none of its tests runs."""


@pytest.fixture
def own_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    """What this test declares is forgotten at its end."""
    monkeypatch.setattr(_tasks, "specs", _tasks.specs.copy())
    monkeypatch.setattr(_tasks, "_known", _tasks._known.copy())


def forget_tasks(prefix: str) -> None:
    """Undeclare the tasks whose names start so, as in a release that no longer has them."""
    for names in (_tasks.specs, _tasks._known):
        for name in [name for name in names if name.startswith(prefix)]:
            del names[name]


def _put_away_tasks_of(file: str) -> None:
    for name in [name for name, known in _tasks._known.items() if known.where.file == file]:
        _put_away[file][name] = _tasks.specs.pop(name), _tasks._known.pop(name)


def _bring_back_tasks_of(file: str) -> None:
    """A function of its own: a loop's variable in a waiting hook would make a task count as in use."""
    for name, (spec, known) in _put_away.pop(file, {}).items():
        _tasks.specs[name], _tasks._known[name] = spec, known


def pytest_collection_finish(session: pytest.Session) -> None:
    """Raise UsageError for schedules that importing the tests has declared."""
    if found := sorted(name for name, spec in registered().items() if spec.schedule):
        raise pytest.UsageError(f"{', '.join(found)}: declare tasks with every= inside of tests")
    for file in {known.where.file for known in _tasks._known.values()}:
        if Path(file).match("test_*.py") and Path(file).is_relative_to(session.config.rootpath.resolve()):
            _put_away_tasks_of(file)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    file = str(item.path.resolve())
    _bring_back_tasks_of(file)
    try:
        return (yield)
    finally:
        _put_away_tasks_of(file)
