import pytest
from support.down_provider import provider
from support.moved_time import clock, log
from support.on_each_store import store

__all__ = ["clock", "log", "provider", "store"]


@pytest.fixture(autouse=True)
def _own_tasks(own_schedules: None) -> None:
    """The tests declare their tasks, under the same few names."""
