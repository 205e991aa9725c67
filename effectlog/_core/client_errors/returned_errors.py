"""Finds the error that an effect has returned instead of raising it."""

from __future__ import annotations

from typing import Any

from effectlog._base.http_errors import attribute, error_status, status_of
from effectlog._base.internals.of_clients import answers_a_read


def returned_error(value: Any) -> Exception | None:
    """Return the error for an exception or a response with 429 or 5xx, alone or after None or False.

    The failure of a read is a result, because a health check's task needs it to send its alarm.
    """
    # ``isinstance`` would use a stand-in.
    if issubclass(type(value), tuple) and value[1:] and (value[0] is None or value[0] is False):
        value = value[1]
    if issubclass(type(value), Exception):
        return None if answers_a_read(value) else value
    status = error_status(value)
    return None if status is None or _first_method(value) in ("GET", "HEAD") else _error_of(value, status)


def _first_method(response: Any) -> object:
    """Return the caller's method, because a redirect turns a POST into a GET. An unknown one is a write's."""
    first = (attribute(response, "history") or [response])[0]
    of_http_client = attribute(attribute(first, "_original_response") or first, "_method")
    return attribute(attribute(first, "request"), "method") or attribute(first, "method") or of_http_client


def _error_of(response: Any, status: int) -> Exception:
    """Return the client's own error, so that the classes which an effect declares match it."""
    try:
        response.raise_for_status()
    except Exception as own:
        if status_of(own) == status:
            return own
    from http.client import HTTPException  # noqa: PLC0415 - slow to load, and few need it

    error = HTTPException(f"the effect has returned a response with status {status}")
    vars(error)["response"] = response
    return error
