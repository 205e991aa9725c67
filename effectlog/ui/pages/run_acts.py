"""Confirmation pages for retrying or cancelling runs, tied to the state that was displayed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace
from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse

from effectlog.errors import ActionRefused
from effectlog.model import RunState
from effectlog.runs.aftermath import aftermath_of
from effectlog.runs.filters import bulk_filter
from effectlog.runs.named import RUN_ID
from effectlog.runs.service import side_by_side
from effectlog.ui.access import Action, Visitor
from effectlog.ui.forms import agreed, digest, fields, number
from effectlog.ui.pages.chosen_runs import chosen
from effectlog.ui.pages.overview import MOST
from effectlog.ui.render import page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.runs.service import RunService
    from effectlog.store.protocol import RunFilter
    from effectlog.store.rows import StoredSummary
    from effectlog.ui.pages.chosen_runs import Found

_CHUNK = 1000
"""Maximum number of runs that one POST retries or cancels, to keep each request short."""


async def retry(request: Request) -> Response:
    return await _one(request, Action.RETRY)


async def cancel(request: Request) -> Response:
    return await _one(request, Action.CANCEL)


async def _one(request: Request, action: Action) -> Response:
    log: RunService = request.app.state.log.run_service
    visitor = Visitor(request)
    stored = await visitor.run(request.path_params["run_id"])
    await visitor.require_of(stored, action, stored.row.task)
    record = await log.record_of(stored)
    seen = f"{record.state} {len(record.attempts)}"
    since = await aftermath_of(log, [record.id]) if action is Action.RETRY else None
    shown: dict[str, Any] = {
        "action": action.value,
        "run": record,
        "seen": seen,
        "since": since,
        "sure": digest(since or ""),
    }
    if request.method != "POST":
        return page(request, "act_on_run.html", **shown)
    form = await fields(request)
    if form.get("seen") != seen:
        raise HTTPException(
            409,
            f"The run has moved since you looked: its state is {record.state} now, after {len(record.attempts)} "
            "attempts. Nothing was done.",
        )
    if since is not None and not agreed(form, since):
        return page(request, "act_on_run.html", status=409, **shown)
    if action is Action.RETRY:
        await log.retry(record.id)
    else:
        await log.cancel(record.id)
    return RedirectResponse(f"{request.scope.get('root_path', '')}/runs/{record.id}", 303)


async def many(request: Request) -> Response:
    """Count the selected runs on GET, then retry or cancel one chunk per POST. Skip runs that match later."""
    action = Action(request.url.path.rpartition("/")[2])
    log: RunService = request.app.state.log.run_service
    visitor = Visitor(request)
    form: dict[str, str] | None = None
    link: Mapping[str, str] = request.query_params
    if request.method == "POST" and not link:  # A script may select the runs in the body, not the URL.
        if not await visitor.may(Action.LOOK):
            await visitor.require(action)  # A script may have only this permission.
        form = link = await fields(request)
    await visitor.require(action, link.get("task", ""))
    wish = await chosen(log, link)
    otherwise = RunState.FAILED if action is Action.RETRY else None
    query = bulk_filter(f"{action.value}_runs", wish.filters, before=None, otherwise=otherwise)  # type: ignore[arg-type]
    shown: dict[str, Any] = {"action": action.value, "filters": wish.link, "cause": wish.cause, "most": MOST}
    if request.method != "POST":
        now = log.engine.store.clock.wall()
        return page(request, "act_on_many.html", found=await wish.count(log, query), counted_at=now, **shown)
    if form is None:
        form = await fields(request)
    done = await _chunk(log, action, form, await wish.find(log, _next(query, form)))
    return page(request, "acted_on_many.html", sure=form.get("sure"), **shown, **done)


def _next(query: RunFilter, form: Mapping[str, str]) -> RunFilter:
    before = form.get("before")
    if before and not RUN_ID.fullmatch(before):
        raise HTTPException(422, "This form is damaged. Nothing was done. Reload the form.")
    return replace(query, limit=_CHUNK, before=before or None)


async def _chunk(log: RunService, action: Action, form: Mapping[str, str], found: Found) -> dict[str, Any]:
    """Retry or cancel the next chunk of the runs that the confirmation page counted."""

    async def act(run_id: str) -> None:
        if action is Action.CANCEL:
            await log.cancel(run_id)
            return
        since = None if form.get("sure") else await aftermath_of(log, [run_id])
        if since is not None:
            raise ActionRefused(since, run_id=run_id, reason=since)
        await log.retry(run_id)

    counted_at = number(form, "counted_at")
    earlier = {name: int(number(form, name, 0)) for name in ("done", "left_out")}
    ids = [run.row.id for run in found.runs if _was_there(run, counted_at)]
    done, refused = await side_by_side(ids, act)
    one, because = next(iter(refused.items()), (form.get("one", ""), ""))
    return {
        "counted_at": counted_at,
        "done": earlier["done"] + len(done),
        "left_out": earlier["left_out"] + len(refused),
        "one": one,
        "because": because,
        "before": found.before,
    }


def _was_there(run: StoredSummary, counted_at: float) -> bool:
    """Whether the run already matched when the runs were counted. The user confirmed only those runs."""
    return (run.row.finished_at or run.created_at) <= counted_at
