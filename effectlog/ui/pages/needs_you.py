"""The home page, which lists everything that needs an operator's attention."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from effectlog.ui.access import Action, Visitor
from effectlog.ui.pages.dead_letters import causes
from effectlog.ui.pages.overview import MOST, standing_still, states
from effectlog.ui.render import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog

_DOUBTS = 50
_CAUSES = 50
_QUESTIONS = 50


async def needs_you(request: Request) -> Response:
    """Show open questions, open doubts, dead letters grouped by cause, and runs that no worker can start."""
    visitor = Visitor(request)
    await visitor.require(Action.LOOK)
    log: EffectLog = request.app.state.log
    open_doubts, dead, questions, still, counts = await asyncio.gather(
        log.list_doubts(limit=4 * _DOUBTS),
        causes(log.run_service),
        log.list_questions(limit=_QUESTIONS),
        standing_still(log.run_service),
        states(log.run_service),
    )
    doubts = [doubt for doubt in open_doubts if doubt.next_look is None]
    return page(
        request,
        "needs_you.html",
        questions=questions,
        more_questions=len(questions) == _QUESTIONS,
        may_approve=await visitor.may_each(Action.APPROVE, [question.effect for question in questions]),
        values=await visitor.may(Action.VALUES),
        doubts=doubts[:_DOUBTS],
        more_doubts=len(doubts) > _DOUBTS or len(open_doubts) == 4 * _DOUBTS,
        answering=len(open_doubts) - len(doubts),
        causes=dead[:_CAUSES],
        more_causes=len(dead) - _CAUSES,
        still=still,
        states=counts,
        most=MOST,
        may_resolve=await visitor.may_each(Action.RESOLVE, [d.effect.name for d in doubts[:_DOUBTS]]),
        may_retry=await visitor.may(Action.RETRY),
    )
