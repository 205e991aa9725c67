"""The approval form, which ties an answer to the exact question that was displayed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse

from effectlog.errors import ActionRefused
from effectlog.ui.access import Action, Visitor
from effectlog.ui.forms import fields
from effectlog.ui.render import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog


async def answer(request: Request) -> Response:
    """Show the full question on GET, and record the approval or rejection on POST."""
    log: EffectLog = request.app.state.log
    visitor = Visitor(request)
    stored = await visitor.run(request.path_params["run_id"])
    record = await log.run_service.record_of(stored)
    asked = request.path_params["question_id"]
    question = next((question for question in record.questions if question.id == asked), None)
    if question is None:
        await visitor.require_of(stored, Action.LOOK, record.task)
        raise HTTPException(404, f"Run {record.id} has no such question.")
    who = await visitor.require_of(stored, Action.APPROVE, question.effect)
    shown: dict[str, Any] = {"run": record, "question": question, "who": who}
    if request.method != "POST":
        return page(request, "answer.html", late="", **shown)
    form = await fields(request)
    try:
        match form.get("answer"):
            case "approve":
                await log.approve(record.id, question.effect_key, by=who, question=question.id)
            case "reject":
                reason = form.get("reason") or None
                await log.reject(record.id, question.effect_key, by=who, reason=reason, question=question.id)
            case _:
                raise HTTPException(422, "Choose Approve or Reject. Nothing was decided.")
    except ActionRefused as error:
        return page(request, "answer.html", status=409, late=str(error), **shown)
    return RedirectResponse(f"{request.scope.get('root_path', '')}/runs/{record.id}", 303)
