"""Selects runs by URL parameters: task, state, error, age, or a shared cause of failure."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from effectlog.model import RunState
from effectlog.runs.error_groups import folded
from effectlog.ui.pages.dead_letters import cause_of
from effectlog.ui.pages.overview import MOST, count

if TYPE_CHECKING:
    from collections.abc import Mapping

    from effectlog.runs.service import RunService
    from effectlog.store.protocol import RunFilter
    from effectlog.store.rows import StoredSummary
    from effectlog.ui.pages.dead_letters import Cause

_NAMES = ("state", "task", "error", "parent_id")
AGES = {
    "hour": timedelta(hours=1),
    "day": timedelta(days=1),
    "week": timedelta(weeks=1),
    "month": timedelta(days=30),
}


class Found(NamedTuple):
    """One page of selected runs, newest first. ``before`` is the cursor for the next page, if any."""

    runs: list[StoredSummary]
    before: str | None


class Chosen(Struct, frozen=True):
    """The selection of runs that a URL's query parameters describe."""

    link: dict[str, str]
    """Query parameters that repeat this selection in other links. They contain no line breaks."""
    filters: dict[str, Any]
    """The filters to pass to ``run_filter``. Meaningless if ``is_over`` is true."""
    cause: Cause | None = None
    is_over: bool = False
    """Whether the selected cause no longer matches any dead letter."""

    async def find(self, log: RunService, query: RunFilter) -> Found:
        """Return the next page of runs. ``query`` must have been built from ``filters``."""
        runs = [] if self.is_over else await log.find(query)
        before = runs[-1].row.id if runs and len(runs) == query.limit else None
        return Found([run for run in runs if self._takes(run)], before)

    def _takes(self, run: StoredSummary) -> bool:
        """Whether the error type matches exactly. The filter also finds same-named types of other modules."""
        return self.cause is None or (run.row.error is not None and run.row.error.type == self.cause.error)

    async def count(self, log: RunService, query: RunFilter) -> int:
        """Count the selected runs. A result of ``MOST + 1`` means "more than ``MOST``"."""
        if self.is_over:
            return 0
        if self.cause is not None:
            return sum(
                query.task in (None, row.task) and (query.since or 0) <= row.created_at
                for row in self.cause.rows
            )
        if query.message is not None:
            return len(await log.find(replace(query, limit=MOST + 1)))
        return await count(log, query)


async def chosen(log: RunService, given: Mapping[str, str]) -> Chosen:
    """Build a selection from query parameters, ignoring empty ones.

    The exception is ``message``, which older links use: an empty value selects errors that have no message.
    """
    link = {name: given[name] for name in (*_NAMES, "since", "cause") if given.get(name)}
    cause = None
    if "cause" in link:
        cause = await cause_of(log, link["cause"])
        link = {name: link[name] for name in ("task", "since", "cause") if name in link}
        link["state"] = RunState.FAILED
    elif "message" in given:
        link["message"] = folded(given["message"])
    filters: dict[str, Any] = {name: link[name] for name in (*_NAMES, "message") if name in link}
    if cause is not None:
        filters |= {"error": cause.error or None, "message": cause.message}
    if age := AGES.get(link.get("since", "")):
        filters["since"] = age
    return Chosen(link, filters, cause, is_over="cause" in link and cause is None)
