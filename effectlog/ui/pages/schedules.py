"""The pages that list, pause and resume task schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse

from effectlog.ui.access import Action, Visitor
from effectlog.ui.render import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog


async def schedules(request: Request) -> Response:
    visitor = Visitor(request)
    await visitor.require(Action.LOOK)
    log: EffectLog = request.app.state.log
    found = await log.list_schedules()
    may_pause = {schedule.task: await visitor.may(Action.PAUSE, schedule.task) for schedule in found}
    return page(request, "schedules.html", schedules=found, may_pause=may_pause)


async def pause(request: Request) -> Response:
    return await _act(request, "pause")


async def resume(request: Request) -> Response:
    return await _act(request, "resume")


async def _act(request: Request, act: str) -> Response:
    log: EffectLog = request.app.state.log
    task = request.path_params["task"]
    await Visitor(request).require(Action.PAUSE, task)
    schedule = next((schedule for schedule in await log.list_schedules() if schedule.task == task), None)
    if schedule is None:
        raise HTTPException(404, f"No schedule exists for task {task!r}.")
    if request.method != "POST":
        return page(request, "act_on_schedule.html", act=act, schedule=schedule)
    await (log.pause(task) if act == "pause" else log.resume(task))
    return RedirectResponse(f"{request.scope.get('root_path', '')}/schedules", 303)
