"""Each test has a log on each store, a shop of which nothing was sent yet, and limits that end soon."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.on_each_store import _asked, _reached, log, store
from support.side_by_side import nothing_sent

from effectlog._core.attempt import concurrent_work

FOLDER = Path(__file__).parent

__all__ = ["_asked", "_reached", "log", "nothing_sent", "store"]


@pytest.fixture(autouse=True)
def _nobody_waits_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """A task that only awaits a call at rest looks like one at work, for five seconds otherwise."""
    monkeypatch.setattr(concurrent_work, "STALLED_AFTER", 1.0)


@pytest.fixture
def short_limits(monkeypatch: pytest.MonkeyPatch, _nobody_waits_for_long: None) -> None:
    """A lock or a place that a call at rest holds comes free soon."""
    monkeypatch.setattr(concurrent_work, "STALLED_AFTER", 0.3)
    monkeypatch.setattr(concurrent_work, "LONGEST_REQUEST", 0.3)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """On PostgreSQL one way on a loop and one on threads are enough for every run; one is for a crash."""
    for item in items:
        if FOLDER not in item.path.parents or "postgres" not in item.name:
            continue
        way = item.callspec.params.get("way") if hasattr(item, "callspec") else None
        if "crash" in item.path.name:
            if way != "task group":
                item.add_marker(pytest.mark.long)
        elif way not in (None, "task group", "pool"):
            item.add_marker(pytest.mark.slow)
