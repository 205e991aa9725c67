"""Extracts a destination's response from any client library's exception, and classifies it.

No client library is imported. ``read_answer`` inspects the attributes that common clients set on exceptions,
and the built-in contracts classify the result with ``ByCode``.

Reading a response never raises and never uses the network. Unreadable details are left unknown, and an error
that matches no rule is classified as ``Verdict.UNKNOWN``.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from effectlog._base.contract import Verdict
from effectlog._base.http_errors import attribute, aws_metadata, headers_of, status_of
from effectlog._base.internals.of_clients import answers_a_repeat

# The fields in which providers put machine-readable codes: type and code at Stripe, name and issue at PayPal,
# reason at GoCardless, errorCode at Adyen, legacyCode at Braintree, Code at AWS.
_CODE_FIELDS: Final = (
    "code",
    "type",
    "name",
    "issue",
    "reason",
    "errorCode",
    "errorType",
    "error_code",
    "error_codes",
    "error_type",
    "legacyCode",
    "Code",
)
_BODY_FIELDS: Final = ("json_body", "body", "http_body", "errors", "error")
_USERS_OWN: Final = {"metadata", "meta_data", "custom", "notes"}  # echoed user data, never error codes
_DEPTH: Final = 6
_CHAIN: Final = 5


@dataclass(frozen=True, slots=True)
class Answer:
    """The response details read from an exception. ``status`` is ``None`` if there was no HTTP response.

    ``retries`` counts the client's earlier requests (automatic retries and redirects) before this response.
    """

    status: int | None = None
    codes: frozenset[str] = frozenset()
    body: Any = None
    headers: Mapping[str, str] = field(default_factory=dict)
    retries: int = 0

    def find(self, name: str) -> Any:
        """Return the first value with this key at any nesting level of the body, or ``None``."""
        return next((value for key, value in _pairs(self.body) if key == name), None)


@dataclass(frozen=True, slots=True)
class Rule:
    """Maps an HTTP status and a provider error code to a verdict. A ``None`` field matches anything."""

    verdict: Verdict
    status: int | None = None
    code: str | None = None

    def matches(self, answer: Answer) -> bool:
        """Whether the response has this rule's status and code."""
        if self.verdict is Verdict.NOT_APPLIED and answer.retries:
            return False  # a refused retry does not prove that the earlier requests had no effect
        return self.status in {None, answer.status} and (self.code is None or self.code in answer.codes)


@dataclass(frozen=True, slots=True)
class ByCode:
    """An error classifier that returns the verdict of the first matching rule, or ``UNKNOWN``.

    Match on a status alone only if the provider documents a single meaning for that status. There is no
    default rule for 409, which has four different meanings across providers.
    """

    rules: tuple[Rule, ...]

    def __call__(self, error: BaseException) -> Verdict:
        answer = read_answer(error)
        return next((rule.verdict for rule in self.rules if rule.matches(answer)), Verdict.UNKNOWN)


def by_code(*rules: tuple[Verdict, int | None, str | None]) -> ByCode:
    """Build a classifier from (verdict, HTTP status, provider error code) tuples."""
    return ByCode(tuple(Rule(*rule) for rule in rules))


def read_answer(error: BaseException) -> Answer:
    """Extract the destination's response from the exception or its ``__cause__`` chain."""
    coded: Answer | None = None
    cause: BaseException | None = error
    for _ in range(_CHAIN):
        if cause is None:
            break
        with suppress(Exception):  # any property of a client's exception may raise
            answer = _read_one(cause)
            if answer.status is not None:
                if not answer.retries and any(map(answers_a_repeat, (error, cause))):
                    answer = replace(answer, retries=1)
                return answer if coded is None else _joined(coded, answer)
            if answer.codes and coded is None:
                coded = answer
        cause = cause.__cause__
    return coded or Answer()


def _joined(coded: Answer, answer: Answer) -> Answer:
    """Merge the codes and body of a provider's exception with those of the HTTP error that caused it."""
    bodies = [body for body in (coded.body, answer.body) if body]
    return replace(
        answer, codes=coded.codes | answer.codes, body=bodies[0] if len(bodies) == 1 else bodies or None
    )


def _read_one(error: BaseException) -> Answer:
    response = attribute(error, "response")
    bodies = [body for body in _bodies(error, response) if body is not None]
    pairs = [pair for body in bodies for pair in _pairs(body)]
    own = {name: attribute(error, name) for name in _CODE_FIELDS}
    return Answer(
        status=status_of(error),
        codes=frozenset(_codes([*own.items(), *pairs])),
        body=bodies[0] if len(bodies) == 1 else bodies,
        headers=headers_of(error),
        retries=aws_metadata(response).get("RetryAttempts", 0) + _redirects(error, response),
    )


def _redirects(error: BaseException, response: Any) -> int:
    """Count the redirects that the client followed. Each one means that an earlier request was received."""
    histories = (attribute(response, "history"), attribute(error, "history"))
    return max((len(seen) for seen in histories if isinstance(seen, list | tuple)), default=0)


def _bodies(error: BaseException, response: Any) -> Iterator[Any]:
    if isinstance(response, Mapping):
        yield response
    elif response is not None:
        yield _json_of(response)
    for name in _BODY_FIELDS:
        yield _as_data(attribute(error, name))


def _json_of(response: Any) -> Any:
    # In the requests library, calling json() on an unread response would read from the network.
    if attribute(response, "_content") is False:
        return None
    reader = attribute(response, "json")
    try:
        body = reader() if callable(reader) else reader
    except Exception:
        return None
    if inspect.iscoroutine(body):  # an async client's body can't be awaited here
        body.close()
        return None
    return _as_data(body)


def _as_data(body: Any) -> Any:
    if isinstance(body, bytes | str):
        with suppress(ValueError):
            return _as_data(json.loads(body)) if body.lstrip()[:1] in {"{", "[", b"{", b"["} else None
        return None
    return body if isinstance(body, Mapping | list | tuple) else None


def _pairs(body: Any, depth: int = _DEPTH) -> Iterator[tuple[str, Any]]:
    if depth == 0:
        return
    if isinstance(body, Mapping):
        for name, value in body.items():
            yield str(name), value
            if name not in _USERS_OWN:
                yield from _pairs(value, depth - 1)
    elif isinstance(body, list | tuple):
        for item in body:
            yield from _pairs(item, depth - 1)


def _codes(pairs: list[tuple[str, Any]]) -> Iterator[str]:
    for name, value in pairs:
        if name in _CODE_FIELDS:
            for code in value if isinstance(value, list | tuple) else (value,):
                if isinstance(code, str | int) and not isinstance(code, bool):
                    yield str(code)
