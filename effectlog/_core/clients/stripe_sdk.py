"""Patch Stripe's Python SDK to send idempotency keys that are the same in every attempt.

The ``stripe`` package is optional, and is patched only once the program has imported it. Under a Stripe
contract, each key that the SDK invents is replaced by one that is derived from the operation id. A second,
different request with the bare operation id raises EffectConflict.

Invariant: requests are unchanged outside an effect, or if the caller passes an idempotency key.
"""

from __future__ import annotations

import sys
import threading
from contextlib import contextmanager, suppress
from functools import cache, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from wrapt import register_post_import_hook

from effectlog._base.user_warnings import warn
from effectlog._core.clients.one_request import InventedKey, Sending
from effectlog._core.clients.stripe_refusals import Sent
from effectlog._core.context import current_request, derived_key, place
from effectlog.errors import EffectHeld

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from effectlog._base.contract import Destination
    from effectlog._core.context import Request

_HEADER: Final = "Idempotency-Key"
_UNDECIDED: Final = frozenset({None, 409, 429, *range(500, 600)})
"""Statuses that leave a request's outcome open. None stands for no response."""
_lock: Final = threading.Lock()
_patched: Final[dict[object, bool]] = {}
"""Whether the SDK has the methods that derived keys need, by its module."""
unbound_writer: Final[list[threading.Thread]] = []
"""The last thread that sent a random key outside any effect and attempt, if one has."""


def is_stripe(contract: Destination | None) -> bool:
    return contract is not None and contract.name.lower().startswith("stripe")


def _is_v1(contract: Destination | None) -> bool:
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
            for name in ("request_with_retries", "request_stream_with_retries"):
                for own, checked in ((name, _checked), (f"{name}_async", _checked_async)):
                    if own in vars(client):  # Older stripe releases lack some of these methods.
                        setattr(client, own, checked(vars(client)[own]))
            if "_should_retry" in vars(client):
                client._should_retry = _noting_retries(client._should_retry)  # noqa: SLF001 - as above
            if fits := hasattr(requestor, "request_headers") and "request_with_retries" in vars(client):
                requestor.request_headers = _marking(requestor.request_headers)
            _patched[sdk] = fits
    return _patched[sdk]


@cache
def patch_on_import() -> None:
    """Patch the SDK as soon as the program imports it."""
    register_post_import_hook(lambda _: patch_sdk(), "stripe")


def _marking(build: Callable[..., Any]) -> Callable[..., Any]:
    """Mark the key that the SDK invents. It is replaced later, when the path and own headers are known."""

    @wraps(build)
    def marking(*args: Any, **kwargs: Any) -> Any:
        headers = build(*args, **kwargs)
        own = [one.get("idempotency_key") for one in (*args, *kwargs.values()) if isinstance(one, dict)]
        if _HEADER in headers and headers[_HEADER] not in own:
            if current_request() is not None:
                headers[_HEADER] = InventedKey(headers[_HEADER])
            elif place.get() is None:
                unbound_writer[:] = [threading.current_thread()]
        return headers

    return marking


def _noting_retries(decide: Callable[..., bool]) -> Callable[..., bool]:
    """Note the SDK's own retries, which no error mentions. Concurrent requests count as retried too."""

    @wraps(decide)
    def noting(*args: Any, **kwargs: Any) -> bool:
        if (again := decide(*args, **kwargs)) and (here := current_request()) is not None:
            for sent in here.to_stripe:
                sent.retried |= sent.status is None
        return again

    return noting


@contextmanager
def _sending(method: str, url: str, headers: Any, body: Any) -> Iterator[Sending]:
    """Wrap one request of the SDK, and replace its key if the SDK has invented it."""
    here, identity, path = current_request(), None, urlsplit(url).path
    # The caller's own headers come last, and may spell the name in another case.
    named = {name.lower(): value for name, value in headers.items()}
    key = named.get(_HEADER.lower())
    in_call = here is not None and here.attempt is not None and here.sends_once  # Not in a look-up.
    if here is not None and in_call and isinstance(key, InventedKey) and is_stripe(here.destination):
        identity = hash((method, url, repr(body), repr({**headers, _HEADER: None})))
        key = headers[_HEADER] = _derive(here, method, path, named, identity)
    with Sending(method, url, headers, key, body) as sending:
        sent = Sent(method.upper() != "GET", v1=False, our_key=identity is not None)
        if here is not None:
            sent.v1 = _is_v1(here.destination) and not path.startswith("/v2/")
            sent.our_key |= here.is_own_key(key)
            here.to_stripe.append(sent)
        try:
            yield sending
        except BaseException as error:
            sent.error = error
            raise
        finally:
            sent.status = sending.status
            if here is not None and identity is not None and sending.status in _UNDECIDED:
                here.unanswered.setdefault(identity, []).append(headers[_HEADER])


def _derive(here: Request, method: str, path: str, headers: dict[str, Any], identity: int) -> str:
    """Return the key for a request. Never change its form: a resend must match what earlier builds sent."""
    if here.follows_unkeyed:
        # Not an ``Exception``, so that the function can't take it for a failure and run a fallback.
        here.refused = EffectHeld(
            f"{method.upper()} {path} was not sent again: an earlier request may have carried a random key "
            "of Stripe's SDK, so Stripe would not recognise a repeat. Check at Stripe whether it was "
            "applied, then resolve the effect",
            effect_key=here.key,
        )
        raise here.refused
    with suppress(KeyError, IndexError):
        return here.unanswered[identity].pop(0)  # The function retries by itself, so this is no new write.
    # Stripe remembers keys for each account, so a resend that skips one account must not shift another's.
    names = () if here.one_count else ("stripe-context", "stripe-account")
    account = "/".join(str(headers[name]) for name in names if headers.get(name))
    login = hash(headers.get("authorization"))
    if here.stripe_logins.setdefault((account, path), login) != login:
        _warn_of_logins(here, path)
    return f"{here.operation_id}:{derived_key(['stripe', method.upper(), path], scope=account)}"


def _warn_of_logins(here: Request, path: str) -> None:
    """Two API keys may belong to one account, so their requests must share a count."""
    if here.attempt is not None and here.attempt.runtime.is_first("API keys", here.spec.name):
        warn(
            f"effect {here.spec.name} of run {here.attempt.run_id} writes to {path} with several API keys. "
            "effectlog can't tell their accounts apart, so a resend that skips one write would repeat the "
            "next. Make each account's write an effect of its own, or name the account with stripe_account=",
            run_id=here.attempt.run_id,
        )


def _checked(send: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send)
    def checked(
        client: Any, method: str, url: str, headers: Any, post_data: Any = None, *more: Any, **options: Any
    ) -> Any:
        with _sending(method, url, headers, post_data) as sending:
            response = send(client, method, url, headers, post_data, *more, **options)
            sending.responded(response[1], None)
            return response

    return checked


def _checked_async(send: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send)
    async def checked(
        client: Any, method: str, url: str, headers: Any, post_data: Any = None, *more: Any, **options: Any
    ) -> Any:
        with _sending(method, url, headers, post_data) as sending:
            response = await send(client, method, url, headers, post_data, *more, **options)
            sending.responded(response[1], None)
            return response

    return checked
