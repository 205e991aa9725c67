"""The search box: finds runs by what a person knows of them."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from starlette.requests import Request

from effectlog._base.inputs import BLANKS
from effectlog._base.validation import is_storable
from effectlog._core.runs.find import run_filter
from effectlog._core.runs.resolve import named_effect
from effectlog._core.runs.service import RunService
from effectlog._tools.operator import run_search
from effectlog._tools.operator.parsing import read_id
from effectlog._tools.operator.run_search import Matches, folded
from effectlog.errors import NotInDoubt
from effectlog.store.rows import StoredSummary


class Search(NamedTuple):
    """What a search has found, for ``search.html`` and the list of runs."""

    wanted: str
    most: int
    runs: list[StoredSummary]
    matched: dict[str, str]
    """What has matched, for each run's id."""
    alike: list[StoredSummary]
    """The runs of which only the id matches, where an order may be meant."""
    matches: Matches
    opens: str | None
    """The page to show in place of the list."""


async def search(request: Request, most: int) -> Search | None:
    """Return the result of the request's search, or None if it has none. The caller checks the rights."""
    if not (wanted := request.query_params.get("find", "").strip(BLANKS)):
        return None
    log: RunService = request.app.state.log.run_service
    before = run_filter("runs", {}, before=request.query_params.get("before") or None).before
    matched = await _exact(log, wanted, most) if is_storable(wanted) and not before else {}
    matches = Matches({}, [], {}, None)
    # An order number may be one run's correlation id or key, and a part of another run's key.
    if not matched or wanted.isalnum():
        matches = await run_search.matches_of(log, wanted, most, before)
    # The key of an undo or an ``on_dead=`` run has its cause's id.
    for run_id, key in matches.keys.items():
        if not any(one in key for one in matches.ids):
            matched.setdefault(run_id, "key" if folded(key) == folded(wanted) else "part of the key")
    if not (matched or matches.purged) and run_search.is_surely_an_id(wanted, matches):
        matched = dict.fromkeys(matches.ids, "run id")
    found = await log.summaries(dict.fromkeys([*matched, *matches.ids]))
    runs = [run for run_id, run in found.items() if run_id in matched]
    alike = [run for run_id, run in found.items() if run_id not in matched]
    alone = len(runs) == 1 and not (before or matches.before or matches.purged or alike)
    opens = alone and matched[runs[0].row.id] in ("key", "run id", "operation id")
    return Search(wanted, most, runs, matched, alike, matches, f"/runs/{runs[0].row.id}" if opens else None)


async def _exact(log: RunService, wanted: str, most: int) -> dict[str, str]:
    """Look the text up in the indexes. Return what has matched, for each run's id."""
    found = {run.row.id: "key" for run in await run_search.runs_keyed_like(log, wanted, most)}
    for run in await log.find(run_filter("runs", {"correlation_id": wanted}, limit=most)):
        found.setdefault(run.row.id, "correlation id")
    found |= dict.fromkeys(await log.engine.read(log.engine.store.states([read_id(wanted)])), "run id")
    if not found and "unsettled" in log.engine.reads.native:
        with suppress(NotInDoubt):
            run_id, _ = await named_effect(log.engine.reads, log.engine.read, None, None, read_id(wanted))
            found[run_id] = "operation id"
    return found
