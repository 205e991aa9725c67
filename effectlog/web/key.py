"""Turns a request's ``Idempotency-Key`` header into the key of a run."""

# FastAPI evaluates annotations that name local variables here, so annotations must not be postponed.
import hashlib
import inspect
import json
import re
from collections.abc import Callable
from typing import Annotated, Any
from uuid import UUID

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request

from effectlog import errors
from effectlog._base.signatures import read_signature
from effectlog._core.runs.request_deadline import REQUEST_MARK

try:
    from fastapi.params import Depends, Header
except ModuleNotFoundError:
    Depends = object  # type: ignore[assignment, misc]

HEADER = "Idempotency-Key"
KEYS = "effectlog.keys"
"""Names a list in the ASGI scope. It stays empty unless the endpoint has read the header."""
_FORM = "Send one value of 1 to 255 ASCII characters, such as a UUID, and the same value in each repeat."
_QUOTED = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\]){1,255})"')
"""A string of RFC 8941, which the IETF draft prescribes."""
_BARE = re.compile(r"[ !#-+\--~]{1,255}")
"""What most clients send. It has no comma, because proxies join repeated headers with one."""


class BadKeyError(HTTPException):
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
            _: Annotated[str, Header(alias=HEADER, title=HEADER, description=_FORM)],  # For OpenAPI.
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
        request.scope.get(KEYS, []).append(sent)
        path, root = request.scope["path"], request.scope.get("app_root_path", request.scope.get("root_path"))
        path = path.removeprefix(root) if root and path.startswith(f"{root}/") else path  # A proxy's prefix.
        # The path covers its own parameters, whatever their type. A Host route adds others.
        named = sorted(str(one) for one in request.path_params.values() if isinstance(one, str | int | UUID))
        parts = [request.method, path, named, None if self._scope is None else _text(caller), sent]
        return f"{sent} {REQUEST_MARK}{hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]}"


def _annotation_of_request(scope: Any) -> object:
    """Return the annotation of the function's parameter for the request, or None if it takes other values."""
    try:
        first, *others = read_signature(scope).parameters.values()
    except TypeError, ValueError:  # It has no parameters, or is no function.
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
    values = request.headers.getlist(HEADER)
    if not values:
        raise BadKeyError(400, f"The {HEADER} header is missing. {_FORM}")
    value = ",".join(values).strip(" \t")
    if (quoted := _QUOTED.fullmatch(value)) and quoted[1].strip() and len(values) == 1:
        return re.sub(r"\\(.)", r"\1", quoted[1])
    if _BARE.fullmatch(value):
        return value
    raise BadKeyError(400, f"The {HEADER} header is malformed or repeated. {_FORM}")
