"""Opens a log that shares SQLite's file before its first use, when Django may hold a lock that it needs.

Invariant: Django's statement goes on whatever happens here, and only a write waits for another writer.
"""

import os
import re
import sqlite3
from contextlib import closing
from typing import Any

from effectlog._core.context import attempt_or_none
from effectlog.django.project import get_log, setting, under_test
from effectlog.store.caller_locks import holds_write_lock

_WRITES = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE|CREATE|ALTER|DROP|BEGIN (IMM|EXCL))", re.IGNORECASE)
_done: set[int] = set()
"""The processes that have opened the log, or that can't."""


def open_before(connection: Any, sql: Any) -> None:
    """Open the log before this statement, if it isn't open yet. Never raises."""
    if connection.alias != "default" or os.getpid() in _done or under_test() or attempt_or_none():
        return
    try:
        if not (setting("STORE") or str(name := connection.settings_dict["NAME"]).startswith("file:")):
            if not _WRITES.match(str(sql)) or holds_write_lock(connection.connection):
                with closing(sqlite3.connect(name, timeout=0)) as impatient:
                    impatient.execute("BEGIN EXCLUSIVE")  # Raises if opening would wait.
            get_log()
    except Exception as error:  # The log's first use reports a lasting one.
        if getattr(error, "transient", False) or "locked" in str(error):
            return
    _done.add(os.getpid())
