"""Builds the web page's ASGI application, for mounting or for ``effectlog ui``."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from effectlog.errors import ConfigurationError, EffectLogError, RunNotFound
from effectlog.log import EffectLog
from effectlog.ui import decisions, one_run, overview, runs
from effectlog.ui.access import EXTRA_ACTIONS, Action, Authorize, Guard
from effectlog.ui.render import render

_FORM = ["GET", "POST"]
_ROUTES = [
    Route("/", overview.needs_you, name="needs you"),
    Route("/runs", runs.runs),
    Route("/doubts", decisions.doubts),
    Route("/workers", overview.workers),
    Route("/limits", overview.limits),
    Route("/limits/pause", overview.switch_destination, methods=_FORM),
    Route("/limits/resume", overview.switch_destination, methods=_FORM),
    Route("/schedules", overview.schedules),
    Route("/schedules/pause/{task:path}", partial(overview.switch, act="pause"), methods=_FORM, name="pause"),
    Route(
        "/schedules/resume/{task:path}", partial(overview.switch, act="resume"), methods=_FORM, name="resume"
    ),
    Route("/retry", runs.many, methods=_FORM),
    Route("/cancel", runs.many, methods=_FORM),
    Route("/runs/{run_id}", one_run.one_run),
    Route("/runs/{run_id}/retry", partial(runs.one, action=Action.RETRY), methods=_FORM, name="retry"),
    Route("/runs/{run_id}/cancel", partial(runs.one, action=Action.CANCEL), methods=_FORM, name="cancel"),
    Route("/runs/{run_id}/erase", runs.erase_run, methods=_FORM),
    Route("/runs/{run_id}/resolve", decisions.resolve, methods=_FORM),
    Route("/runs/{run_id}/questions/{question_id}", decisions.answer, methods=_FORM),
    Mount("/static", StaticFiles(packages=[("effectlog.ui", "static")])),
]


def asgi(log: EffectLog, authorize: Authorize, *, extra_actions: Collection[str] = ()) -> Starlette:
    """Return an ASGI application that serves the dashboard for this log.

    Mount it in an application that has opened the log: ``app.mount("/effectlog", asgi(log, authorize=who))``.
    ``who(request, action, name)`` may be sync or async, and is called for every page view and action. It
    returns the user name to store with a decision, or None to deny access. ``action`` is one of ``look``,
    ``values`` (see arguments, results and tracebacks), ``approve`` (includes seeing the full question),
    ``resolve``, ``retry``, ``cancel`` and ``pause``. ``name`` is the name of the effect or task, or empty if
    the action applies to all of them.

    The actions ``erase`` and ``pause_destination`` (``name`` is the rate limit's) are off, whatever ``who``
    returns, unless ``extra_actions`` lists them. Any other entry raises ConfigurationError.

    The application never opens or migrates the store. It has no sessions, so several processes can serve it.
    """
    if not isinstance(extra_actions, Collection) or not EXTRA_ACTIONS.issuperset(extra_actions):
        raise ConfigurationError(
            f"the page's extra actions must be a list of 'erase' or 'pause_destination', not {extra_actions!r}"
        )
    handlers = {HTTPException: _refused, RunNotFound: _unknown, EffectLogError: _failed}
    app = Starlette(routes=_ROUTES, middleware=[Middleware(Guard)], exception_handlers=handlers)
    app.state.log = log
    app.state.authorize = authorize
    app.state.switched_off = EXTRA_ACTIONS.difference(extra_actions)
    return app


async def _refused(request: Request, error: Exception) -> Response:
    """Render an HTTPException. Keep its headers, because ``authorize`` may use them to request a login."""
    if not isinstance(error, HTTPException):
        raise error
    title = _TITLES.get(error.status_code, "Not done")
    response = render(request, "message.html", status=error.status_code, title=title, text=error.detail)
    response.headers.update(error.headers or {})
    return response


async def _unknown(request: Request, error: Exception) -> Response:
    return render(request, "message.html", status=404, title="Not found", text=str(error))


async def _failed(request: Request, error: Exception) -> Response:
    """Render an error page that explains why an action failed without changing anything."""
    return render(request, "message.html", status=409, title="Not done", text=str(error))


_TITLES = {401: "Log in", 403: "Not allowed", 404: "Not found"}
