"""The search box: finds runs by what a person knows of them."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from starlette.requests import Request

from effectlog._base.inputs import BLANKS
from effectlog._core.runs.resolve import named_effect
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.parsing import read_id
from effectlog._tools.operator.run_search import ids_like, may_name_a_run, runs_keyed_like
from effectlog.errors import NotInDoubt
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredSummary


class Search(NamedTuple):
    """What a search has found, for ``search.html`` and the list of runs."""

    wanted: str
    runs: list[StoredSummary]
    opens: str | None = None
    """The page to show in place of the list."""


async def search(request: Request, most: int) -> Search | None:
    """Return the result of the request's search, or None if it has none. The caller checks the rights."""
    if not (wanted := request.query_params.get("find", "").strip(BLANKS)):
        return None
    runs = await _find(request.app.state.log.run_service, wanted, most)
    return Search(wanted, runs, f"/runs/{runs[0].row.id}" if len(runs) == 1 else None)


async def _find(service: RunService, wanted: str, most: int) -> list[StoredSummary]:
    """Find runs by run key, correlation id, operation id, or a prefix or suffix of the run id."""
    found = await runs_keyed_like(service, wanted, most)
    found = found or await service.find(RunFilter(limit=most, correlation_id=wanted))
    reads = service.engine.reads
    if not found and "unsettled" in reads.native:
        with suppress(NotInDoubt):
            run_id, _ = await named_effect(reads, service.engine.read, None, None, read_id(wanted))
            return [await service.summary(run_id)]
    listed = {run.row.id for run in found}
    ids = await ids_like(service, wanted) if may_name_a_run(wanted) else []
    return found + [await service.summary(run_id) for run_id in ids[:most] if run_id not in listed]
