"""The run detail page: status, timeline of attempts, journal and related runs."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from effectlog.runs.tree import above, below
from effectlog.ui.access import Action, Visitor
from effectlog.ui.excerpt import excerpt
from effectlog.ui.pages.overview import why_it_waits
from effectlog.ui.render import page
from effectlog.ui.timeline import timeline

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog
    from effectlog.model import AttemptRecord, EffectRecord, MarkRecord, QuestionRecord
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary

_RELATIVES = 50


class Relative(NamedTuple):
    """A run in the same parent-child tree as the displayed run."""

    depth: int
    run: StoredSummary


async def _relatives(log: RunService, run_id: str) -> list[Relative]:
    """Return the run's ancestors, the run and its descendants, or an empty list if it has no relatives."""
    run = await log.summary(run_id)
    up = [*await above(log, run, _RELATIVES), run]
    down = await below(log, run_id, _RELATIVES)
    tree = [*enumerate(up), *((len(up) - 1 + depth, child) for depth, child in down)]
    return [Relative(depth, relative) for depth, relative in tree] if len(tree) > 1 else []


async def one_run(request: Request) -> Response:
    """Show a run's stored data. Values and tracebacks require the ``values`` permission."""
    visitor = Visitor(request)
    log: EffectLog = request.app.state.log
    stored = await visitor.run(request.path_params["run_id"])
    await visitor.require_of(stored, Action.LOOK, stored.row.task)
    run = await log.run_service.record_of(stored)
    given = request.query_params
    tables: dict[str, Any] = {
        "attempts": excerpt("attempt", run.attempts, _attempt, ["under way"], given),
        "effects": excerpt("effect", run.effects, _effect, ["in doubt", "started"], given),
        "questions": excerpt("question", run.questions, _question, ["open"], given),
        "marks": excerpt("mark", run.marks, _mark, [], given),
    }
    return page(
        request,
        "run.html",
        run=run,
        **tables,
        timeline=timeline(run, datetime.now(UTC)),
        waits=await why_it_waits(log.run_service, run),
        relatives=await _relatives(log.run_service, run.id),
        values=await visitor.may(Action.VALUES, run.task),
        may={action.value: await visitor.may(action, run.task) for action in (Action.RETRY, Action.CANCEL)},
        may_approve=await visitor.may_each(Action.APPROVE, [q.effect for q in tables["questions"].rows]),
        may_resolve=await visitor.may_each(
            Action.RESOLVE, [effect.name for effect in tables["effects"].rows if effect.in_doubt]
        ),
    )


def _attempt(attempt: AttemptRecord) -> str:
    return attempt.outcome or "under way"


def _effect(effect: EffectRecord) -> str:
    return "in doubt" if effect.in_doubt else effect.state


def _question(question: QuestionRecord) -> str:
    return "open" if question.open else question.answer or "void"


def _mark(mark: MarkRecord) -> str:
    return mark.kind
