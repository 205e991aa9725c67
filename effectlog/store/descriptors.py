"""Recognises a lack of file descriptors, which drivers report as a bad file or an unreachable server."""

from __future__ import annotations

import errno
import os
from contextlib import ExitStack


def descriptor_shortage() -> str:
    """Return the cause and the advice if this process can't open six more files, and "" otherwise."""
    # SQLite, libpq and the resolver drop the error number, and have closed a few files by the time they fail.
    try:
        with ExitStack() as opened:
            for _ in range(6):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            return "too many open files; close some, or raise the limit with 'ulimit -n'"
    return ""
