"""Patch Stripe's Python SDK to send idempotency keys that are the same in every attempt.

The ``stripe`` package is optional, and is patched only once the program has imported it. Under a Stripe
contract, each key that the SDK invents is replaced by one that is derived from the operation id. A second,
different request with the bare operation id raises EffectConflict.

Invariant: requests are unchanged outside an effect, or if the caller passes an idempotency key.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, wraps
from importlib import import_module
from typing import Any, Final, NoReturn, cast
from urllib.parse import urlsplit

from msgspec import Struct
from wrapt import register_post_import_hook

from effectlog._base.contract import Destination
from effectlog._base.internals.of_clients import has_retries
from effectlog._core.client_errors.failures import never_connected
from effectlog._core.context import Request, current_request, derived_key
from effectlog._core.providers.stripe_refusals import Sent
from effectlog._core.sending_keys.one_request import InventedKey, Sending
from effectlog.errors import EffectHeld

_HEADER: Final = "Idempotency-Key"
_TOO_MANY: Final = 429
_UNDECIDED: Final = frozenset({None, 409, 429, *range(500, 600)})
"""Statuses that leave a request's outcome open. None stands for no response."""
_lock: Final = threading.Lock()
_patched: Final[dict[object, bool]] = {}
"""Whether the SDK has the methods that derived keys need, by its module."""


class Traffic(Struct):
    """What the SDK sends during one request of an effect, and how its keys are derived."""

    follows_doubt: bool = False
    """Whether an earlier request of the effect is in doubt."""
    follows_unkeyed: bool = False
    """Whether that request may have been sent under a key that the SDK invented."""
    one_count: bool = False
    """Whether a build that counted the keys across accounts has begun this effect."""
    sent: list[Sent] = []
    unanswered: dict[int, list[str]] = {}
    """The derived keys of requests that got no definite response, by the hash of the request."""


def _traffic_of(request: Request) -> Traffic:
    notes = request.of_providers  # ``setdefault`` gives all threads of the request the same one.
    return cast("Traffic", notes.get(Traffic) or notes.setdefault(Traffic, Traffic()))


def sent_in(request: Request) -> list[Sent]:
    """Return the SDK's own requests during this request of an effect."""
    return _traffic_of(request).sent


def is_stripe(contract: Destination | None) -> bool:
    """Whether the SDK gets its keys from effectlog under this contract."""
    return contract is not None and contract.name.lower().startswith("stripe")


def is_v1(contract: Destination | None) -> bool:
    """Whether Stripe stores a failure under its key, so that a request can spend that key."""
    return contract is not None and is_stripe(contract) and contract.failure_rule == "replayed"


def patch_sdk() -> bool:
    """Patch the SDK if it is imported. Return False if it lacks the methods that derived keys need."""
    sdk = sys.modules.get("stripe")
    if sdk is None or sdk in _patched:
        return _patched.get(sdk, True)
    requestor: Any = None
    with suppress(ImportError, AttributeError):
        import_module("stripe")  # Waits if another thread is still importing it.
        requestor = import_module("stripe._api_requestor")._APIRequestor  # noqa: SLF001 - it has no public hook
    client: Any = getattr(sdk, "HTTPClient", object)
    with _lock:
        if sdk not in _patched:
            # These methods send one request, including its retries.
            wrappers = dict.fromkeys(("request_with_retries", "request_stream_with_retries"), _checked)
            if any(name.endswith("_async") for name in dir(client)):  # Older releases are only sync.
                wrappers |= {f"{name}_async": _checked_async for name in wrappers}
            for name in wrappers.keys() & dir(client):
                setattr(client, name, wrappers[name](getattr(client, name)))
            if fits := hasattr(requestor, "request_headers") and wrappers.keys() <= set(dir(client)):
                requestor.request_headers = _marking(requestor.request_headers)
            _patched[sdk] = fits
    return _patched[sdk]


@cache
def patch_on_import() -> None:
    register_post_import_hook(lambda _: patch_sdk(), "stripe")


def _marking(build: Callable[..., Any]) -> Callable[..., Any]:
    """Mark the key that the SDK invents. It is replaced later, when the path and own headers are known."""

    @wraps(build)
    def marking(*args: Any, **kwargs: Any) -> Any:
        headers = build(*args, **kwargs)
        own = [one.get("idempotency_key") for one in (*args, *kwargs.values()) if isinstance(one, dict)]
        if _HEADER in headers and headers[_HEADER] not in own and current_request() is not None:
            headers[_HEADER] = InventedKey(headers[_HEADER])
        return headers

    return marking


@cache
def _note_retries(kind: Any) -> bool:
    """Note the retries that this class decides on, which no error mentions. Return whether it does."""
    if (decide := vars(kind).get("_should_retry")) is None:
        return False

    @wraps(decide)
    def noting(client: Any, response: Any, *args: Any, **kwargs: Any) -> Any:
        again, here = decide(client, response, *args, **kwargs), current_request()
        if again and here is not None and (response is None or response[1] != _TOO_MANY):
            unsent = response is None and any(map(never_connected, args))
            for sent in sent_in(here):  # Concurrent requests count as retried too.
                sent.lost_try |= sent.status is None and not unsent
        return again

    kind._should_retry = noting  # noqa: SLF001 - it has no public hook
    return True


@contextmanager
def _sending(
    client: object, method: str, url: str, headers: Any, body: Any
) -> Iterator[Callable[[Any], None]]:
    """Wrap one request of the SDK, and replace a key that it has invented. Yields what takes the response."""
    if (here := current_request()) is None:
        yield lambda _: None
        return
    # The caller's own headers come last, and may spell the name in another case.
    named = {name.lower(): value for name, value in headers.items()}
    key, identity = named.get(_HEADER.lower()), None
    account = str(named.get("stripe-account") or named.get("stripe-context") or "").rpartition("/")[2]
    sent = Sent(method.upper() != "GET", urlsplit(url).path, account, hash(named.get("authorization")))
    in_call = here.attempt is not None and here.sends_once  # Not in a look-up.
    if in_call and isinstance(key, InventedKey) and is_stripe(here.destination):
        identity = hash((method, url, repr(body), repr({**headers, _HEADER: None})))
        key = headers[_HEADER] = _derive(here, method.upper(), sent, identity)
    elif key and not here.is_own_key(key) and not patch_sdk():
        key = InventedKey(key)  # This release's random keys are unmarked, and must not pass for the caller's.
    mounted = getattr(vars(client).get("_session"), "adapters", None)
    adapters = mounted.values() if isinstance(mounted, dict) else ()  # A test may mock the session.
    sent.lost_try = not any(map(_note_retries, type(client).__mro__)) or any(map(has_retries, adapters))
    sent.v1 = is_v1(here.destination) and not sent.path.startswith("/v2/")
    sent.our_key = identity is not None or here.is_own_key(key)

    def responded(response: Any) -> None:
        sent.status = response[1]
        said = {name.lower(): value for name, value in (response[2] or {}).items()}
        sent.replayed = said.get("idempotent-replayed") == "true"
        sending.responded(response[1], None)
        if identity is not None and response[1] in range(200, 300):
            sent.answer = hash((key, repr(response[0])))
            _check_replay(here, sent)

    with Sending(method, url, headers, key, body) as sending:
        sent_in(here).append(sent)
        try:
            yield responded
        except BaseException as error:
            sent.error = error
            if sent.is_unsent:
                sending.did_nothing()
            raise
        finally:
            if identity is not None and sent.status in _UNDECIDED:
                _traffic_of(here).unanswered.setdefault(identity, []).append(headers[_HEADER])


def _derive(here: Request, method: str, sent: Sent, identity: int) -> str:
    """Return the key for a request. Never change its form: a resend must match the first request."""
    traffic = _traffic_of(here)
    if traffic.follows_unkeyed or (traffic.one_count and traffic.follows_doubt and sent.account):
        earlier = (
            "a random key of Stripe's SDK" if traffic.follows_unkeyed else "another key under effectlog 0.2"
        )
        _hold(
            here,
            f"{method} {sent.path} was not sent again: an earlier request may have carried {earlier}, so Stripe "
            "would not recognise a repeat. Check at Stripe whether it was applied, then resolve the effect",
        )
    with suppress(KeyError, IndexError):
        return traffic.unanswered[identity].pop(0)  # The function retries by itself, so this is no new write.
    # Stripe remembers keys for each account, so a resend that skips one account must not shift another's.
    scope = "" if traffic.one_count else sent.account
    for other in traffic.sent:
        counted = other.writes and other.path == sent.path and (traffic.one_count or other.account == scope)
        # Two API keys may belong to one account, so their requests can't be counted apart.
        if counted and (other.account, other.login) != (sent.account, sent.login) and here.on_shared_count:
            here.on_shared_count()
    operation_id = here._operation_id  # noqa: SLF001 - the property would count as the function's own read
    return f"{operation_id}:{derived_key(['stripe', method, sent.path], scope=scope)}"


def _hold(here: Request, why: str) -> NoReturn:
    """Raise what is not an ``Exception``, so that the function can't take it for a failure and fall back."""
    here.refused = EffectHeld(why, effect_key=here.key)
    raise here.refused


def _check_replay(here: Request, sent: Sent) -> None:
    """Hold the run if two names stand for one account, which has taken the second write for the first."""
    if sent.replayed and sent.answer in (one.answer for one in sent_in(here) if one.account != sent.account):
        _hold(
            here,
            f"Stripe took the second write to {sent.path} for a repeat of the first, and didn't apply it: the "
            "function names one account in two ways. Name it in one way, then resolve the effect",
        )


def _checked(send: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send)
    def checked(
        client: Any, method: str, url: str, headers: Any, post_data: Any = None, *more: Any, **options: Any
    ) -> Any:
        with _sending(client, method, url, headers, post_data) as responded:
            response = send(client, method, url, headers, post_data, *more, **options)
            responded(response)
            return response

    return checked


def _checked_async(send: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send)
    async def checked(
        client: Any, method: str, url: str, headers: Any, post_data: Any = None, *more: Any, **options: Any
    ) -> Any:
        with _sending(client, method, url, headers, post_data) as responded:
            response = await send(client, method, url, headers, post_data, *more, **options)
            responded(response)
            return response

    return checked
