"""Each test has a log on each store."""

from support.on_each_store import log, store

__all__ = ["log", "store"]
