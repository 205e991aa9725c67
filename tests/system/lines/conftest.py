import pytest
from support.down_provider import provider
from support.moved_time import clock, log
from support.on_each_store import store

from effectlog._core.decorators.registry import _tasks

__all__ = ["clock", "log", "provider", "store"]


@pytest.fixture(autouse=True)
def _own_tasks(own_schedules: None) -> None:
    """The tests declare their tasks under short names, which an application of other tests may have too."""
    _tasks.specs.clear()
    _tasks._known.clear()
