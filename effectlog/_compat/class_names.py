"""The names under which effectlog's classes are shown and stored, whichever private module defines them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

C = TypeVar("C", bound=type)

STORED_AS = {
    "effectlog:CurrentAttempt": "effectlog.context:CurrentAttempt",
    "effectlog:Destination": "effectlog.contract:Destination",
    "effectlog:Rate": "effectlog.contract:Rate",
    "effectlog:Retry": "effectlog.retry:Retry",
    "effectlog.destinations:Verdict": "effectlog.contract:Verdict",
    "effectlog._core.runs.find:ListedRun": "effectlog.runs.find:ListedRun",
    "effectlog._core.runs.records:Unreadable": "effectlog.runs.records:Unreadable",
    # Python 3.13 alone defines paths in a private module.
    **{
        f"pathlib._local:{name}": f"pathlib:{name}"
        for name in ("PosixPath", "PurePosixPath", "WindowsPath", "PureWindowsPath")
    },
}
"""The name that the codec stores for a class that users' values may hold. Builds of 0.1 know no other."""


def shown_in(module: str) -> Callable[[C], C]:
    """Make ``repr``, ``help`` and pickles name this public module as the home of a class."""

    def rename(cls: C) -> C:
        cls.__module__ = module
        return cls

    return rename
