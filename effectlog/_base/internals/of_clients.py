"""Reads from a client's exception whether an earlier request was sent.

The exception doesn't mention earlier redirects or retries. The client's functions track both in local
variables, which remain accessible through the traceback.

Invariant: a client function whose local variables are not as expected never proves that nothing was sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any, Final

_SAME: Final = {"httpx2": "httpx", "aiobotocore": "botocore"}
"""Maps forks and ports to the original package, whose function names they share."""
_TRACEBACK_PLACEHOLDERS: Final = {"_RemoteTraceback", "RemoteTraceback", "ExecutionFailed"}
"""Classes that process and interpreter pools substitute for a traceback, which they can't transfer."""
_BRINGS_NO_TRACEBACK: Final = {"anyio.to_process", "anyio.to_interpreter"}
_READ_ONLY: Final = {"GET", "HEAD", "OPTIONS", "TRACE"}
_IDEMPOTENT: Final = _READ_ONLY | {"PUT", "DELETE"}
_MAY_HAVE_ARRIVED: Final = {
    *(f"httpx.{name}" for name in ("ReadError", "ReadTimeout", "WriteError", "WriteTimeout", "CloseError")),
    "httpx.RemoteProtocolError",
    *(f"aiohttp.{name}" for name in ("ServerDisconnectedError", "ClientOSError", "ClientPayloadError")),
    "aiohttp.SocketTimeoutError",
    *(f"requests.{name}" for name in ("ReadTimeout", "ChunkedEncodingError")),
    *(f"botocore.{name}" for name in ("ReadTimeoutError", "ConnectionClosedError")),
    "http.RemoteDisconnected",
    "smtplib.SMTPServerDisconnected",
    "aiosmtplib.SMTPServerDisconnected",
}
"""Exceptions that clients raise for a lost response, and never for a failure to connect."""


def _package_of(module: str) -> str:
    """Return a module's top-level package, mapping forks such as ``httpx2`` to the original."""
    package = module.partition(".")[0]
    return _SAME.get(package, package)


def is_a(error: object, *names: str) -> bool:
    """Whether the error is an instance of one of these classes, each given as ``package.Class``."""
    return any(name_of(kind) in names for kind in type(error).__mro__)


def name_of(kind: type) -> str:
    """Return the package and name of a class, as in ``httpx.ConnectError``."""
    return f"{_package_of(kind.__module__)}.{kind.__qualname__}"


def _had_response(*names: str) -> Callable[[Mapping[str, Any]], bool]:
    return lambda seen: any(seen.get(name) is not None for name in names)


def _httpx_had_sent(seen: Mapping[str, Any]) -> bool:
    return bool(seen["history"]) or "response" in seen


def _aiohttp_had_sent(seen: Mapping[str, Any]) -> bool:
    # aiohttp resends an idempotent request once if a keep-alive connection breaks, and then clears this flag.
    repeated = seen["method"] in _IDEMPOTENT and not seen["retry_persistent_connection"]
    return bool(seen["history"]) or seen.get("resp") is not None or repeated


def _urllib3_had_sent(seen: Mapping[str, Any]) -> bool:
    return any(not is_a(past.error, *NEVER_CONNECTED) for past in seen["retries"].history)


def _lmtp_had_sent(seen: Mapping[str, Any]) -> bool:
    # An LMTP server replies once per recipient, but smtplib reads only the first reply.
    several = "senderrs" in seen and len(seen["to_addrs"]) - len(seen["senderrs"]) > 1
    return several and is_a(seen["self"], "smtplib.LMTP")


NEVER_CONNECTED: Final = (
    "urllib3.NewConnectionError",
    "urllib3.NameResolutionError",
    "urllib3.ConnectTimeoutError",
)
"""Exceptions that urllib3 raises when it fails to connect, before it has sent anything."""

_HAD_SENT: Final[dict[tuple[str, str], Callable[[Mapping[str, Any]], bool]]] = {
    ("httpx", "_send_handling_redirects"): _httpx_had_sent,
    ("aiohttp", "_request"): _aiohttp_had_sent,
    ("requests", "send"): _had_response("r"),
    ("requests", "resolve_redirects"): lambda _: True,
    ("urllib", "open"): _had_response("response"),
    ("urllib3", "urlopen"): _urllib3_had_sent,
    ("botocore", "_send_request"): lambda seen: seen["attempts"] > 1,
    ("stripe", "_request_with_retries_internal"): lambda seen: seen["num_retries"] > 0,
    ("stripe", "_request_with_retries_internal_async"): lambda seen: seen["num_retries"] > 0,
    ("xmlrpc", "request"): lambda seen: seen["i"] > 0,
    ("smtplib", "sendmail"): _lmtp_had_sent,
    ("httplib2", "_request"): _had_response("response"),
    ("httplib2", "_conn_request"): lambda seen: seen["seen_bad_status_line"] or seen["i"] > 1,
    ("tenacity", "iter"): lambda seen: seen["retry_state"].attempt_number > 1,
}
"""Maps client functions that redirect or retry to a check of their locals for an earlier request."""


def is_first(error: BaseException, client: str = "") -> bool:
    """Whether nothing was sent before the request that raised this error.

    For connection errors, ``client`` names the package whose stack frames must confirm this. An error with no
    frames from that package is assumed to be raised manually, and is judged by its class.

    No client's exception says whether an earlier request went out. If a client renames its functions or
    variables, its connection errors no longer prove anything, and the effect is in doubt. Tested in
    ``test_unsent_requests.py``.
    """
    if type(error.__cause__).__name__ in _TRACEBACK_PLACEHOLDERS or _is_second_try(error):
        return False
    passed, known = False, False
    for frame in _frames(error):
        module = frame.f_globals.get("__name__", "")
        if module in _BRINGS_NO_TRACEBACK:
            return False
        package = _package_of(module)
        passed = passed or package == client
        had_sent = _HAD_SENT.get((package, frame.f_code.co_name))
        if had_sent is None:
            continue
        known = known or package == client
        try:
            if had_sent(frame.f_locals):
                return False
        except (LookupError, TypeError, AttributeError):
            if client:
                return False
    return known or not passed


def raised_in(error: BaseException, package: str, *functions: str) -> bool:
    """Whether the error came out of one of these functions of the package.

    A client raises the same classes before and after it sends. If it renames the functions, the effect is in
    doubt. Tested in ``test_unsent_requests.py``.
    """
    frames = (frame for frame in _frames(error) if frame.f_code.co_name in functions)
    return any(_package_of(frame.f_globals.get("__name__", "")) == package for frame in frames)


def wrapped_by(error: BaseException) -> BaseException | None:
    """Return the error's cause, or the error in whose ``except`` block it was raised without ``from``.

    The block must be in this error's traceback, because the task may be handling another effect's failure.
    Tested in ``test_lost_answers.py``.
    """
    if error.__cause__ is not None or (handled := error.__context__) is None:
        return error.__cause__
    return handled if next(_frames(handled), None) in set(_frames(error)) else None


def _is_second_try(error: BaseException) -> bool:
    """Whether the error comes from a retry made inside an ``except`` block for a lost response.

    The block must be in this error's traceback, because the task may be handling another effect's failure.
    """
    frames = set(_frames(error))
    ahead, seen = [(error, False)], set()
    while ahead:
        earlier, here = ahead.pop()
        if id(earlier) in seen:
            continue
        seen.add(id(earlier))
        here = here or (earlier is not error and next(_frames(earlier), None) in frames)
        if here and _may_have_arrived(earlier):
            return True
        # A __cause__ belongs to the same failure, but a __context__ may come from another effect.
        ahead += [
            (under, of_it and here)
            for under, of_it in ((earlier.__context__, False), (earlier.__cause__, True))
            if under is not None
        ]
    return False


def _may_have_arrived(error: BaseException) -> bool:
    wrapped = error.args[0] if error.args else None
    lost = name_of(type(error)) in _MAY_HAVE_ARRIVED or (
        is_a(error, "requests.ConnectionError") and is_a(wrapped, "urllib3.ProtocolError")
    )
    lost = lost or raised_in(error, "http", "getresponse")  # urllib passes a reset or a timeout on as it is.
    return lost and not _methods(error) <= _READ_ONLY


def _methods(error: BaseException) -> set[str]:
    """Return the HTTP methods found in the local variables of the error's traceback."""
    found = {
        str(method).upper()
        for frame in _frames(error)
        for method in (frame.f_locals.get("method"), getattr(frame.f_locals.get("request"), "method", None))
        if isinstance(method, str)
    }
    return found or {"unknown"}


def _frames(error: BaseException) -> Iterator[FrameType]:
    trace = error.__traceback__
    while trace is not None:
        yield trace.tb_frame
        trace = trace.tb_next
