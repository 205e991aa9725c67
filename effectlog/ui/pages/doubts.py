"""The paginated list of effects in doubt."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.ui.access import Action, Visitor
from effectlog.ui.render import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog

_PAGE = 50


async def doubts(request: Request) -> Response:
    """List all effects in doubt, oldest first, including those that the next attempt will resolve."""
    visitor = Visitor(request)
    await visitor.require(Action.LOOK)
    log: EffectLog = request.app.state.log
    given = request.query_params
    found = await log.list_doubts(
        limit=_PAGE,
        destination=given.get("destination") or None,
        effect=given.get("effect") or None,
        after=given.get("after") or None,
    )
    return page(
        request,
        "doubts.html",
        doubts=found,
        given=given,
        more=len(found) == _PAGE,
        may_resolve=await visitor.may_each(Action.RESOLVE, [doubt.effect.name for doubt in found]),
    )
