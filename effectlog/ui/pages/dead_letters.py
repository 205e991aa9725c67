"""Groups dead letters by their cause."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from effectlog.clock import utc
from effectlog.model import error_path
from effectlog.runs.error_groups import folded
from effectlog.ui.forms import digest
from effectlog.ui.pages.overview import failures

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from effectlog.runs.service import RunService
    from effectlog.store.protocol import FailureRow


class Cause(NamedTuple):
    """A group of dead letters whose errors are identical apart from numbers and ids."""

    id: str
    """The hash that identifies this cause in links and forms."""
    error: str
    rows: tuple[FailureRow, ...]
    """The dead letters, newest first."""

    @property
    def message(self) -> str:
        """The error message of the newest dead letter."""
        return self.rows[0].error_message or ""

    @property
    def tasks(self) -> list[str]:
        return sorted({row.task for row in self.rows})

    @property
    def last(self) -> datetime:
        """The time of the most recent failure."""
        return utc(max(row.finished_at for row in self.rows))


async def causes(log: RunService) -> list[Cause]:
    """Return the causes of the newest dead letters, most frequent first."""
    # Use a thread: grouping 10,000 long messages takes seconds and would block the application's event loop.
    return await asyncio.to_thread(by_cause, await failures(log))


async def cause_of(log: RunService, cause_id: str) -> Cause | None:
    """Return the cause with this id, or None if it no longer matches any dead letter."""
    return next((cause for cause in await causes(log) if cause.id == cause_id), None)


def by_cause(failures: Iterable[FailureRow]) -> list[Cause]:
    """Group the failures by cause, largest group first."""
    groups: dict[tuple[str, str], list[FailureRow]] = {}
    for row in failures:
        alike = error_path(row.error_type or ""), folded(row.error_message or "")
        groups.setdefault(alike, []).append(row)
    found = [Cause(digest(*alike), alike[0], tuple(rows)) for alike, rows in groups.items()]
    return sorted(found, key=lambda cause: len(cause.rows), reverse=True)
