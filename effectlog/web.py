"""The ``Idempotency-Key`` header for FastAPI and Starlette. Requires the ``web`` extra."""

# FastAPI evaluates annotations that name local variables here, so annotations must not be postponed.
import hashlib
import inspect
import json
import logging
import math
import re
from collections.abc import Callable, Mapping
from http.client import responses
from typing import Annotated, Any
from uuid import UUID

from effectlog import errors
from effectlog.runs.patience import REQUEST_MARK, RunUnderWay
from effectlog.runs.run import is_caused_by

try:
    from starlette.applications import Starlette
    from starlette.concurrency import run_in_threadpool
    from starlette.exceptions import HTTPException
    from starlette.requests import Request
    from starlette.responses import JSONResponse
except ModuleNotFoundError as missing:
    _NEEDS = "effectlog.web needs the extra 'web': pip install starlette"
    raise ModuleNotFoundError(_NEEDS, name=missing.name) from missing
try:
    from fastapi.params import Depends, Header
except ModuleNotFoundError:
    Depends = object  # type: ignore[assignment, misc]

__all__ = ["IdempotencyKey", "RunUnderWay", "answer_errors"]

logger = logging.getLogger("effectlog")

_HEADER = "Idempotency-Key"
_FORM = "Send one value of 1 to 255 ASCII characters, such as a UUID, and the same value in each repeat."
_QUOTED = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\]){1,255})"')
"""A string of RFC 8941, which the IETF draft prescribes."""
_BARE = re.compile(r"[ !#-+\--~]{1,255}")
"""What most clients send. It has no comma, because proxies join repeated headers with one."""
_LONGEST_RETRY_AFTER = 60
"""Seconds. A signal or an operator can resume a run long before it is due."""


class _BadKeyError(HTTPException):
    """An HTTPException, so that the status is 400 even without ``answer_errors``."""


class IdempotencyKey(Depends):
    """Turns the request's ``Idempotency-Key`` header into a key for ``task.once(key, …)``.

    In FastAPI, declare ``key: Annotated[str, IdempotencyKey(scope=customer)]``. In Starlette, write
    ``key = await IdempotencyKey(scope=customer)(request)``. The key belongs to the request's method, path and
    caller. A missing or malformed header raises an HTTPException with status 400. Nothing is stored yet.

    Args:
        scope: a FastAPI dependency or a function of the request, sync or async, that returns the caller's id:
            a str, bytes, int or UUID, or a tuple of those. The key contains only a hash of it. Any other
            value makes the request raise ConfigurationError. ``scope=None`` shares keys among all callers.
    """

    def __init__(self, *, scope: Callable[..., Any] | Depends | None) -> None:
        given = Depends is not object and isinstance(scope, Depends)
        if not (scope is None or given or callable(scope)):
            raise errors.ConfigurationError(
                f"IdempotencyKey(scope=) takes a dependency or a function of the request, not a "
                f"{type(scope).__qualname__}; write scope=None if all callers share their keys"
            )
        self._scope: Any = scope  # FastAPI has its own use for the attribute ``scope``.
        self._annotation = inspect.Parameter.empty if scope is None else _annotation_of_request(scope)
        if Depends is object:
            return
        # FastAPI would take a parameter without an annotation from the query string.
        ours = self._annotation is inspect.Parameter.empty

        async def idempotency_key(
            request: Request,
            caller: Annotated[Any, scope if given else Depends(self._caller if ours else self._scope)],
            sent: Annotated[str, Depends(_sent_key)],  # Raises before FastAPI would answer 422.
            _: Annotated[str, Header(alias=_HEADER, title=_HEADER, description=_FORM)],  # For OpenAPI.
        ) -> str:
            return self._key(request, caller, sent)

        super().__init__(idempotency_key)

    async def __call__(self, request: Request) -> str:
        """Return the request's key. Raises ConfigurationError if only FastAPI can call the scope."""
        if self._annotation is None:
            raise errors.ConfigurationError(
                "this IdempotencyKey's scope= is not a function of the request alone. In FastAPI, write "
                "'key: Annotated[str, IdempotencyKey(scope=...)]', without Depends() around it"
            )
        return self._key(request, await self._caller(request), await _sent_key(request))

    async def _caller(self, request: Request) -> Any:
        if inspect.iscoroutinefunction(self._scope):
            return await self._scope(request)
        caller = None if self._scope is None else await run_in_threadpool(self._scope, request)
        return await caller if inspect.isawaitable(caller) else caller

    def _key(self, request: Request, caller: object, sent: str) -> str:
        """Stored runs are found by this text, so its format must never change."""
        path, root = request.scope["path"], request.scope.get("app_root_path", request.scope.get("root_path"))
        path = path.removeprefix(root) if root and path.startswith(f"{root}/") else path  # A proxy's prefix.
        # The path covers its own parameters, whatever their type. A Host route adds others.
        named = sorted(str(one) for one in request.path_params.values() if isinstance(one, str | int | UUID))
        parts = [request.method, path, named, None if self._scope is None else _text(caller), sent]
        return f"{sent} {REQUEST_MARK}{hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]}"


def _annotation_of_request(scope: Any) -> object:
    """Return the annotation of the function's parameter for the request, or None if it takes other values."""
    try:
        first, *others = inspect.signature(scope).parameters.values()
    except (TypeError, ValueError):  # It has no parameters, or is no function.
        return None
    takes_it = first.annotation is first.empty or re.search(r"\b(Request|HTTPConn)", str(first.annotation))
    injected = any(one.default is one.empty or "fastapi" in type(one.default).__module__ for one in others)
    return first.annotation if takes_it and first.default is first.empty and not injected else None


def _text(caller: object) -> object:
    """Return the caller's id as text, so that 7 and "7" are one caller. A tuple's items stay apart."""
    if isinstance(caller, tuple) and caller:
        return [_text(one) for one in caller]
    if isinstance(caller, str | bytes) and caller:
        return caller if isinstance(caller, str) else caller.decode(errors="surrogateescape")
    if isinstance(caller, int | UUID) and not isinstance(caller, bool):
        return str(caller if isinstance(caller, UUID) else int(caller))
    empty = "an empty " if isinstance(caller, str | bytes | tuple) else ""
    raise errors.ConfigurationError(
        f"the scope= of IdempotencyKey returned {empty}{type(caller).__qualname__}, which doesn't identify a "
        "caller. Return the caller's id as str, bytes, int or UUID, or a tuple of those. If the login has "
        "failed, raise HTTPException(401)"
    )


async def _sent_key(request: Request) -> str:
    values = request.headers.getlist(_HEADER)
    if not values:
        raise _BadKeyError(400, f"The {_HEADER} header is missing. {_FORM}")
    value = ",".join(values).strip(" \t")
    if (quoted := _QUOTED.fullmatch(value)) and quoted[1].strip() and len(values) == 1:
        return re.sub(r"\\(.)", r"\1", quoted[1])
    if _BARE.fullmatch(value):
        return value
    raise _BadKeyError(400, f"The {_HEADER} header is malformed or repeated. {_FORM}")


def answer_errors(app: Starlette, *, final: Mapping[type[BaseException], int] | None = None) -> None:
    """Make the application answer the errors of ``IdempotencyKey`` and ``once`` with problem+json.

    The statuses are 400 (no valid key), 422 (other arguments under the key), 409 (under way), 202 (held),
    403 (rejected), 410 (cancelled), 500 (failed) and 503 (store unavailable).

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
        if not named or not isinstance(status, int) or status not in range(400, 600):
            raise errors.ConfigurationError(
                f"answer_errors(final={{{kind!r}: {status!r}}}): map the class that your task or effect "
                "raises to a status from 400 to 599"
            )
    statuses.setdefault(errors.EffectRejected, 403)
    if app.middleware_stack is not None:
        raise errors.ConfigurationError(
            "call answer_errors(app) before the application and its lifespan start"
        )

    async def answer(_: Request, error: Exception) -> JSONResponse:
        return _failed(error, statuses) if isinstance(error, errors.RunFailed) else _not_done(error)

    of_runs = (RunUnderWay, errors.RunHeld, errors.RunCancelled, errors.RunFailed)
    for handled in (_BadKeyError, errors.IdempotencyConflict, errors.StoreError, *of_runs):
        app.add_exception_handler(handled, answer)


def _not_done(error: Exception) -> JSONResponse:
    """Never quote effectlog's messages, because they name stores, effect keys and other callers' runs."""
    again = f"Repeat the request with the same {_HEADER}."
    match error:
        case _BadKeyError():
            return _problem(400, "invalid_key", error.detail)
        case errors.IdempotencyConflict():
            return _problem(422, "key_reused", f"This {_HEADER} was already used for a different request.")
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
    logger.warning("effectlog: a request was answered with 503: %s", error)
    return _problem(503, "unavailable", f"The outcome is not available right now. {again}", 5)


def _failed(error: errors.RunFailed, statuses: Mapping[type[BaseException], int]) -> JSONResponse:
    for kind, status in statuses.items():
        if is_caused_by(error, kind):
            ours = error.type_name.startswith("effectlog.")  # Also if the cause was in another run.
            return _problem(status, "refused", "The operation was refused." if ours else error.message)
    logger.warning("effectlog: a request was answered with 500, because run %s has failed", error.run_id)
    return _problem(500, "failed", "The operation has failed. It may have taken effect in part.")


def _problem(status: int, code: str, detail: str, retry_after: float = 0, **more: object) -> JSONResponse:
    """Build a response of RFC 9457."""
    body = {"title": responses.get(status, "Error"), "status": status, "detail": detail, "code": code}
    wait = {"Retry-After": str(min(math.ceil(retry_after), _LONGEST_RETRY_AFTER))} if retry_after else None
    return JSONResponse(body | more, status, wait, media_type="application/problem+json")
