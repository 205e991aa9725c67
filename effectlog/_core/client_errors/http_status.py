"""``http_status``, which matches any client's error by the status of its response."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, cast

from effectlog._base.caused_by import CausedBy, Matcher, caused_by
from effectlog._base.http_errors import status_behind, with_status
from effectlog._base.internals.of_clients import answers_a_read, is_counted_retry
from effectlog.errors import ConfigurationError

_MAY_FOLLOW_WORK: Final = (500, 502, 504)


class _HttpStatus(Matcher):
    statuses: tuple[int, ...]
    first_write: bool
    """Whether the response must answer the first try of a write, as far as the error shows."""

    def __instancecheck__(cls, error: Any) -> bool:  # noqa: N805 - a metaclass
        named = isinstance(error, Exception) and status_behind(error) in cls.statuses
        return named and (not cls.first_write or answers_first_write(error))


def http_status(*statuses: int) -> type[Exception]:
    """Match any HTTP client's error, or one raised ``from`` it, by the status of its response.

    Use it in ``not_applied=``, ``final=``, ``give_up_on=``, ``caused_by`` or ``isinstance``, but not in
    ``except``, where it never matches. It matches a replayed error too.

    ``not_applied=(NOT_SENT, http_status(429))`` is right only if the effect makes one request, and its client
    doesn't retry. There it outranks ``final=``, and refuses 500, 502 and 504. If the error shows a redirect,
    a retry, a GET or a HEAD, the effect stays in doubt, because an earlier request may have been applied.

    Raises ConfigurationError unless it is given numbers from 400 to 599.
    """
    if not statuses or not all(isinstance(one, int) and one in range(400, 600) for one in statuses):
        given = ", ".join(map(repr, statuses))
        raise ConfigurationError(
            f"http_status({given}): give numbers from 400 to 599, as in http_status(429)"
        )
    return _matcher(tuple(map(int, statuses)), first_write=False)


def _matcher(statuses: tuple[int, ...], *, first_write: bool) -> type[Exception]:
    name = f"http_status({', '.join(map(str, statuses))})"
    members = {"__module__": "effectlog.clients.failures", "statuses": statuses, "first_write": first_write}
    return cast("type[Exception]", _HttpStatus(name, (Exception,), members))


def as_proof(kind: Any, what: str) -> type[BaseException]:
    """Return the form that an entry takes in ``not_applied=``. Raise for a status that proves nothing."""
    if isinstance(kind, CausedBy):
        return caused_by(*(as_proof(cause, what) for cause in kind.causes))
    if not isinstance(kind, _HttpStatus):
        return cast("type[BaseException]", kind)
    if unsure := [status for status in kind.statuses if status in _MAY_FOLLOW_WORK]:
        raise ConfigurationError(
            f"{what}: not_applied= can't have the status {unsure[0]}, because a server may send it after "
            "applying the request. Leave it undeclared, so that the effect's in_doubt= decides"
        )
    return _matcher(kind.statuses, first_write=True)


def names_status(kinds: Iterable[object], error: BaseException) -> bool:
    """Whether an entry has the error's status, whichever request has got it."""
    return any(
        names_status(kind.causes, error)
        if isinstance(kind, CausedBy)
        else isinstance(kind, _HttpStatus) and status_behind(error) in kind.statuses
        for kind in kinds
    )


def answers_first_write(error: BaseException) -> bool:
    """Whether nothing in the error hints at an earlier request than the one that its response answers."""
    from effectlog.destinations.responses import read_answer  # noqa: PLC0415 - large, and few need it

    answered = with_status(error) or error
    return not (read_answer(error).retries or is_counted_retry(answered) or answers_a_read(answered))
