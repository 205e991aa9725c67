"""Determine from an exception whether the destination may have responded with a 5xx.

Invariant: an unknown status counts as a possible 5xx, after which some destinations forget the operation id.
"""

from __future__ import annotations

from typing import Final

from effectlog.clients.earlier_requests import is_a
from effectlog.destinations.responses import status_of

_CHAIN: Final = 8
_SERVER_ERROR: Final = 500
_NO_ANSWER: Final = ("httpx.TransportError", "aiohttp.ClientConnectionError")
"""Client errors for a missing response, which don't always wrap a built-in connection error."""


def may_be_5xx(error: BaseException, *, seen: int | None = None) -> bool:
    """Whether the error, or an exception in its chain, may result from a 5xx response.

    An exception without a status, as from ``response.json()["id"]``, may follow any response. Only a
    connection error or timeout rules out a response. ``seen`` is the last status that a client helper saw.
    """
    if seen is not None and seen >= _SERVER_ERROR:
        return True
    if not isinstance(error, Exception):
        return False  # The request was interrupted.
    cause: BaseException | None = error
    for _ in range(_CHAIN):
        if cause is None:
            break
        status = status_of(cause)
        if status is not None:
            return status >= _SERVER_ERROR
        if isinstance(cause, ConnectionError | TimeoutError) or is_a(cause, *_NO_ANSWER):
            return False
        cause = cause.__cause__ or cause.__context__
    return seen is None
