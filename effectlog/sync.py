"""The types of ``log.sync`` and of what it returns, for annotations in code without an event loop."""

from effectlog._core.sync import SyncRun, SyncWithin, SyncWorker
from effectlog.log import SyncLog

__all__ = ["SyncLog", "SyncRun", "SyncWithin", "SyncWorker"]
