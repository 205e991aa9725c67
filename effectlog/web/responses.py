"""Answers the errors of ``IdempotencyKey`` and ``once`` with problem+json."""

from __future__ import annotations

import inspect
import logging
import math
import sys
from http.client import responses
from typing import TYPE_CHECKING, Any

from starlette.concurrency import run_in_threadpool
from starlette.responses import JSONResponse

from effectlog import errors
from effectlog._base.caused_by import CausedBy
from effectlog._base.error_info import as_run_failed
from effectlog._base.printable import one_line
from effectlog._core.runs.patience import RunUnderWay
from effectlog._core.runs.run import is_caused_by
from effectlog.web.key import HEADER, BadKeyError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.applications import Starlette
    from starlette.requests import Request

logger = logging.getLogger("effectlog")

_LONGEST_RETRY_AFTER = 60
"""Seconds. A signal or an operator can resume a run long before it is due."""


def answer_errors(app: Starlette, *, final: Mapping[type[BaseException], int] | None = None) -> None:
    """Make the application answer the errors of ``IdempotencyKey`` and ``once`` with problem+json.

    The statuses are 400 (no valid key), 422 (other arguments under the key), 409 (under way), 202 (held),
    403 (rejected), 410 (cancelled), 500 (failed) and 503 (store unavailable). If the application has a
    handler for the error that a task with ``key=`` has raised, that handler answers in place of the 500.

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
        if (
            not named
            or isinstance(kind, CausedBy)
            or not isinstance(status, int)
            or status not in range(400, 600)
        ):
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

    of_runs = (RunUnderWay, errors.RunHeld, errors.RunCancelled, errors.RunFailed)
    for handled in (BadKeyError, errors.IdempotencyConflict, errors.StoreError, *of_runs):
        app.add_exception_handler(handled, answer)


def _not_done(error: Exception) -> JSONResponse:
    """Never quote effectlog's messages, because they name stores, effect keys and other callers' runs."""
    again = f"Repeat the request with the same {HEADER}."
    match error:
        case BadKeyError():
            return _problem(400, "invalid_key", error.detail)
        case errors.IdempotencyConflict():
            return _problem(422, "key_reused", f"This {HEADER} was already used for a different request.")
        case RunUnderWay():
            return _problem(409, "under_way", f"The operation is under way. {again}", error.retry_after or 1)
        case errors.RunHeld():
            in_doubt, to_approve = (
                sorted({name.rpartition(".")[2] for name in one})
                for one in (error.in_doubt, error.to_approve)
            )
            detail = f"The operation is not complete: it waits for a confirmation or an approval. {again}"
            return _problem(202, "held", detail, 30, in_doubt=in_doubt, to_approve=to_approve)
        case errors.RunCancelled():
            return _problem(
                410, "cancelled", "The operation was cancelled. It may have taken effect in part."
            )
    _report(f"a request was answered with 503: {error}")
    return _problem(503, "unavailable", f"The outcome is not available right now. {again}", 5)


def _failed(error: errors.RunFailed, statuses: Mapping[type[BaseException], int]) -> JSONResponse:
    for kind, status in statuses.items():
        if is_caused_by(error, kind):
            ours = error.type_name.startswith("effectlog.")  # Also if the cause was in another run.
            return _problem(status, "refused", "The operation was refused." if ours else error.message)
    _report(f"a request was answered with 500, because run {error.run_id} failed with {error.type_name}")
    return _problem(500, "failed", "The operation has failed. It may have taken effect in part.")


def _report(text: str) -> None:
    """Log the line. Without configured logging, print it, because the server no longer sees the error."""
    logger.warning("effectlog: %s", text)
    if all(isinstance(one, logging.NullHandler) for one in (*logger.handlers, *logging.root.handlers)):
        sys.stderr.write(f"effectlog: {one_line(text)}\n")


def _problem(status: int, code: str, detail: str, retry_after: float = 0, **more: object) -> JSONResponse:
    """Build a response of RFC 9457."""
    body = {"title": responses.get(status, "Error"), "status": status, "detail": detail, "code": code}
    wait = {"Retry-After": str(min(math.ceil(retry_after), _LONGEST_RETRY_AFTER))} if retry_after else None
    return JSONResponse(body | more, status, wait, media_type="application/problem+json")
