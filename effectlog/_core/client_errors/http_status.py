"""``http_status``, which matches any client's error by the status of its response."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, cast

from effectlog._base.caused_by import CausedBy, Matcher
from effectlog._base.http_errors import status_behind
from effectlog._base.internals.of_clients import answers_a_repeat, is_first
from effectlog._core.client_errors.failures import FIRST_WRITE, GROUPS, WRAPS_NOT_SENT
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


class _CausedByFirstTry(CausedBy):
    """``caused_by`` in ``not_applied=``. Only the outer error shows its client's redirects and retries."""

    def __instancecheck__(cls, error: Any) -> bool:  # noqa: N805 - a metaclass
        if not super().__instancecheck__(error):
            return False
        if GROUPS in vars(error):
            return isinstance(error, (WRAPS_NOT_SENT, FIRST_WRITE))
        # ``is_first`` would take a declared 503 in the cause for an earlier request.
        return is_first(error) if status_behind(error) is None else not answers_a_repeat(error)


def as_proof(kind: Any, what: str) -> type[BaseException]:
    """Return the form that an entry takes in ``not_applied=``. Raise for a status that proves nothing."""
    if isinstance(kind, CausedBy):
        members = {"__module__": "effectlog", "causes": tuple(as_proof(one, what) for one in kind.causes)}
        return cast("type[Exception]", _CausedByFirstTry(kind.__name__, (Exception,), members))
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
    """Whether the error has a response, and nothing hints at an earlier request. A replay matches alike."""
    return isinstance(error, FIRST_WRITE)
