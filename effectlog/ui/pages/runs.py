"""The read-only list of runs, with filters and pagination."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from starlette.responses import RedirectResponse

from effectlog.doctor.notes import notes_about
from effectlog.errors import NotInDoubt
from effectlog.inputs.text import BLANKS, read_id
from effectlog.model import RunState
from effectlog.runs.decisions.resolve import named_effect
from effectlog.runs.filters import run_filter
from effectlog.runs.named import ids_like, may_name_a_run, runs_keyed_like
from effectlog.runs.records import run_summary
from effectlog.store.protocol import ListsDoubts, RunFilter
from effectlog.ui.access import Action, Visitor
from effectlog.ui.pages.chosen_runs import AGES, Found, chosen
from effectlog.ui.render import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary

_PAGE = 50


async def runs(request: Request) -> Response:
    """List runs, newest first. If a search finds exactly one run, redirect to that run."""
    visitor = Visitor(request)
    await visitor.require(Action.LOOK)
    service: RunService = request.app.state.log.run_service
    given = request.query_params
    wanted = given.get("find", "").strip(BLANKS)
    wish = await chosen(service, given)
    if wanted:
        found = Found(await _named(service, wanted), None)
        if len(found.runs) == 1:
            return RedirectResponse(f"{request.scope.get('root_path', '')}/runs/{found.runs[0].row.id}", 303)
    else:
        query = run_filter("runs", wish.filters, before=given.get("before") or None, limit=_PAGE)  # type: ignore[arg-type]
        found = await wish.find(service, query)
    notes = await notes_about(service, found.runs, _end)
    return page(
        request,
        "runs.html",
        runs=[(run_summary(run), notes.about(run)) for run in found.runs],
        filters=wish.link,
        cause=wish.cause,
        wanted=wanted,
        before=found.before,
        all_states=list(RunState),
        ages=list(AGES),
        may_retry=await visitor.may(Action.RETRY, wish.link.get("task", "")),
        may_cancel=await visitor.may(Action.CANCEL, wish.link.get("task", "")),
    )


def _end(run_id: str) -> str:
    return run_id[-8:]


async def _named(service: RunService, wanted: str) -> list[StoredSummary]:
    """Find runs by idempotency key, correlation id, operation id, or a prefix or suffix of the run id."""
    found = await runs_keyed_like(service, wanted, _PAGE)
    found = found or await service.find(RunFilter(limit=_PAGE, correlation_id=wanted))
    store = service.engine.store
    if not found and isinstance(store, ListsDoubts):
        with suppress(NotInDoubt):
            run_id, _ = await named_effect(store, service.engine.read, None, None, read_id(wanted))
            return [await service.summary(run_id)]
    listed = {run.row.id for run in found}
    ids = await ids_like(service, wanted) if may_name_a_run(wanted) else []
    return found + [await service.summary(run_id) for run_id in ids[:_PAGE] if run_id not in listed]
