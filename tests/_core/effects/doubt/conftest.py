"""Each test has a log on a file of its own, and can wait for a run's state."""

from support.doubt_fixtures import each_store, log, path, until

__all__ = ["each_store", "log", "path", "until"]
