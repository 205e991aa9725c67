"""Answers the errors of ``IdempotencyKey`` and ``once`` with problem+json."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections.abc import Callable, Mapping
from functools import partial
from http.client import responses
from typing import Any

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from effectlog import errors
from effectlog._base.caused_by import Matcher
from effectlog._base.error_info import as_run_failed
from effectlog._base.printable import one_line
from effectlog._base.user_warnings import without_keys, write_to_stderr
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.runs.request_deadline import RunUnderWay, request_runs
from effectlog._core.runs.run import is_caused_by
from effectlog.web.failed_runs import RequestRuns, doubts_behind
from effectlog.web.key import HEADER, KEYS, BadKeyError

logger = logging.getLogger("effectlog")

_LONGEST_RETRY_AFTER = 60
"""Seconds. A signal or an operator can resume a run long before it is due."""
_AGAIN = f"Repeat the request with the same {HEADER}."
_LIMITS = {
    "size": (413, "too_large", "The request is too large."),
    "depth": (422, "invalid_arguments", "The request is nested too deeply."),
    "key": (422, "invalid_arguments", "An identifier is empty, too long, or has an invalid character."),
}
"""The response for each value of an error's field ``limit``."""


def answer_errors(app: Starlette, *, final: Mapping[type[BaseException], int] | None = None) -> None:  # noqa: C901
    """Make the application answer the errors of ``IdempotencyKey`` and ``once`` with problem+json.

    The statuses are 400 (no valid key), 422 (other arguments under the key), 409 (under way), 202 (held),
    403 (rejected), 410 (cancelled or purged), 413 or 422 (arguments past a limit), 500 (failed) and 503 (the
    store or a destination is unavailable, or uvicorn shuts down). A repeat restarts a run that was answered
    with 503 because none of its requests was applied, or with 202 because its ignored arguments met a doubt.
    If the application has a handler for the error that a task with ``key=`` has raised, that handler answers
    instead.

    Args:
        app: a FastAPI or Starlette application that has not started. A mounted one needs its own call.
        final: the status for a run that failed with each error, as in ``{stripe.CardError: 402}``. The first
            matching class counts. The client sees the message of such an error, and of no other.

    Raises:
        ConfigurationError: ``final`` is invalid, or the application has already started.
    """
    statuses = dict(final or {})
    for kind, status in statuses.items():
        named = isinstance(kind, type) and issubclass(kind, BaseException) and kind is not errors.EffectFailed
        is_error_status = isinstance(status, int) and status in range(400, 600)
        if not named or isinstance(kind, Matcher) or not is_error_status:
            raise errors.ConfigurationError(
                f"answer_errors(final={{{kind!r}: {status!r}}}): map the class that your task or effect "
                "raises to a status from 400 to 599"
            )
    statuses.setdefault(errors.EffectRejected, 403)
    if app.middleware_stack is not None:
        raise errors.ConfigurationError(
            "call answer_errors(app) before the application and its lifespan start"
        )

    async def answer(request: Request, error: Exception) -> Any:
        if not isinstance(error, errors.RunFailed):
            return _not_done(error)
        failed: Any = as_run_failed(error)
        if not any(is_caused_by(failed, kind) for kind in statuses):
            # The error of a plain call also has its task's class, which the application may handle.
            handlers = request.scope.get("starlette.exception_handlers", [app.exception_handlers])[0]
            for kind in type(error).__mro__:
                if not isinstance(failed, kind) and (own := handlers.get(kind, answer)) is not answer:
                    response = await run_in_threadpool(own, request, error)
                    return await response if inspect.isawaitable(response) else response
        return _failed(failed, statuses)

    def is_final(scope: Scope, failed: errors.RunFailed, task: TaskSpec) -> bool:
        handlers = scope.get("starlette.exception_handlers", [app.exception_handlers])[0]
        own = [one for one in handlers if task.key and isinstance(one, type) and not isinstance(failed, one)]
        replaced = handlers.get(errors.RunFailed) is not answer
        return replaced or any(is_caused_by(failed, kind) for kind in (*statuses, *own))

    def build_stack(build: Callable[[], Any] = app.build_middleware_stack) -> Any:
        """Go outside the application's middleware, which forwards no response once it is cancelled."""
        if not hasattr(stack := build(), "app"):
            return _Outermost(stack)
        stack.app = _Outermost(stack.app)  # OpenTelemetry needs Starlette's own middleware at the top.
        return stack

    vars(app)["build_middleware_stack"] = build_stack
    app.user_middleware.append(Middleware(_Innermost, is_final))
    of_runs = (RunUnderWay, errors.RunHeld, errors.RunCancelled, errors.RunFailed, errors.RunPurged)
    outages = (errors.StoreError, errors.CodecUnavailable)
    for handled in (BadKeyError, errors.IdempotencyConflict, *outages, *of_runs):
        app.add_exception_handler(handled, answer)


class _Outermost:
    """Answers a request with a key if uvicorn cancels it at shutdown. Its run goes on elsewhere."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        keys, started = scope.setdefault(KEYS, []), False

        async def noting(message: Message) -> None:
            nonlocal started
            started = True
            await send(message)

        try:
            await self.app(scope, receive, noting)
        except BaseException as error:
            if keys and not started and (response := self.answer(error)):
                await response(scope, receive, send)
                if isinstance(error, Exception):
                    return
            raise

    def answer(self, error: BaseException) -> JSONResponse | None:
        # Any other cancellation may be the timeout of a wrapper, which sends its own response.
        shuts_down = isinstance(error, asyncio.CancelledError) and "shutdown" in str(error)
        return _not_done(error) if shuts_down else None


class _Innermost(_Outermost):
    """Follows a request's runs, and answers arguments past a limit if the application has no handler."""

    def __init__(self, app: ASGIApp, is_final: Callable[[Scope, errors.RunFailed, TaskSpec], bool]) -> None:
        super().__init__(app)
        self._is_final = is_final

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        token = request_runs.set(
            RequestRuns(partial(self._is_final, scope)) if scope["type"] == "http" else None
        )
        try:
            await super().__call__(scope, receive, send)
        finally:
            request_runs.reset(token)

    def answer(self, error: BaseException) -> JSONResponse | None:
        limit = getattr(error, "limit", None) or getattr(error.__cause__, "limit", None)
        # After an earlier run of this request, a 4xx would wrongly say that nothing has happened.
        if not isinstance(error, errors.EffectLogError) or limit not in _LIMITS or request_runs.get().seen:
            return None
        _report(f"a request was answered with {_LIMITS[limit][0]}: {error}")
        return _problem(*_LIMITS[limit])


def _not_done(error: BaseException) -> JSONResponse:  # noqa: PLR0911
    """Never quote effectlog's messages, because they name stores, effect keys and other callers' runs."""
    match error:
        case BadKeyError():
            return _problem(400, "invalid_key", error.detail)
        case errors.IdempotencyConflict():
            return _problem(422, "key_reused", f"This {HEADER} was already used for a different request.")
        case RunUnderWay():
            return _problem(409, "under_way", f"The operation is under way. {_AGAIN}", error.retry_after or 1)
        case errors.RunHeld():
            in_doubt, to_approve = (
                sorted({name.rpartition(".")[2] for name in one})
                for one in (error.in_doubt, error.to_approve)
            )
            detail = f"The operation is not complete: it waits for a confirmation or an approval. {_AGAIN}"
            return _problem(202, "held", detail, 30, in_doubt=in_doubt, to_approve=to_approve)
        case errors.RunPurged():
            return _problem(410, "purged", "The operation has ended, and its outcome is no longer stored.")
        case errors.RunCancelled():
            return _problem(
                410, "cancelled", "The operation was cancelled. It may have taken effect in part."
            )
    _report(f"a request was answered with 503: {error}")
    return _problem(503, "unavailable", f"The outcome is not available right now. {_AGAIN}", 5)


def _failed(error: errors.RunFailed, statuses: Mapping[type[BaseException], int]) -> JSONResponse:
    for kind, status in statuses.items():
        if is_caused_by(error, kind):
            ours = error.type_name.startswith("effectlog.")  # Also if the cause was in another run.
            return _problem(status, "refused", "The operation was refused." if ours else error.message)
    runs, why = request_runs.get(), f"because run {error.run_id} failed with {error.type_name}"
    if (in_doubt := doubts_behind(error)) is not None:
        _report(f"a request was answered with 202, {why}, over an earlier call's doubt")
        return _not_done(errors.RunHeld(why, in_doubt=in_doubt))
    if runs and error.run_id in runs.outages:
        _report(f"a request was answered with 503, {why}; nothing was applied, so a repeat tries again")
        return _problem(503, "unavailable", f"A service that the operation needs is unavailable. {_AGAIN}", 5)
    _report(f"a request was answered with 500, {why}")
    if runs and runs.seen == runs.without_effect == {error.run_id}:
        return _problem(500, "failed", "The operation has failed before any of its steps took effect.")
    return _problem(500, "failed", "The operation has failed. It may have taken effect in part.")


def _report(text: str) -> None:
    """Log the line. Without configured logging, print it, because the server no longer sees the error."""
    logger.warning("effectlog: %s", text)
    if all(isinstance(one, logging.NullHandler) for one in (*logger.handlers, *logging.root.handlers)):
        write_to_stderr(f"effectlog: {one_line(without_keys(text))}\n")


def _problem(status: int, code: str, detail: str, retry_after: float = 0, **more: object) -> JSONResponse:
    """Build a response of RFC 9457."""
    body = {"title": responses.get(status, "Error"), "status": status, "detail": detail, "code": code}
    wait = {"Retry-After": str(min(math.ceil(retry_after), _LONGEST_RETRY_AFTER))} if retry_after else None
    return JSONResponse(body | more, status, wait, media_type="application/problem+json")
