"""The pages that list workers and rate limits."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.doctor.workers import workers_of
from effectlog.ui.access import Action, Visitor
from effectlog.ui.pages.overview import standing_still
from effectlog.ui.render import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog


async def workers(request: Request) -> Response:
    """List every worker that is currently registered in the store."""
    await Visitor(request).require(Action.LOOK)
    log: EffectLog = request.app.state.log
    found = await workers_of(log.run_service)
    return page(request, "workers.html", workers=found, still=await standing_still(log.run_service))


async def limits(request: Request) -> Response:
    """List each destination's rate limit and the time at which its next request may start."""
    await Visitor(request).require(Action.LOOK)
    log: EffectLog = request.app.state.log
    return page(request, "limits.html", limits=await log.list_limits())
