"""Each test has a log on each store."""

from support.on_each_store import _asked, _reached, log, store

__all__ = ["_asked", "_reached", "log", "store"]
