"""Pass the current effect's operation id to Stripe's Python client as a per-call option.

The ``stripe`` package is optional. If it is imported, its HTTP clients are patched to raise EffectConflict
for a second, different request with the same operation id. Only those clients see the actual requests.

Invariant: options and requests are unchanged outside an effect, or if the caller passes an idempotency key.
"""

from __future__ import annotations

import sys
import threading
from functools import wraps
from typing import TYPE_CHECKING, Any, Final

from effectlog.clients.one_request import Sending
from effectlog.context import current_request

if TYPE_CHECKING:
    from collections.abc import Callable

_HEADER: Final = "Idempotency-Key"
_lock: Final = threading.Lock()
_patched: Final[set[type]] = set()


def request_options(**options: Any) -> dict[str, Any]:
    """Return Stripe request options with the operation id added as ``idempotency_key``.

    The options work with both of Stripe's call styles::

        stripe.PaymentIntent.create(amount=1999, currency="eur", **request_options())
        client.v1.payment_intents.create(params, request_options(stripe_account="acct_…"))

    Use the options for one write request only. A second write needs its own effect or idempotency key.
    """
    request = current_request()
    if request is None:
        return options
    _patch_client()
    return {"idempotency_key": request.operation_id} | options


def _patch_client() -> None:
    """Patch the methods of Stripe's base HTTP client that send one request, including its retries."""
    client: Any = getattr(sys.modules.get("stripe"), "HTTPClient", None)
    with _lock:
        if client is None or client in _patched:
            return
        for name in ("request_with_retries", "request_stream_with_retries"):
            for own, checked in ((name, _checked), (f"{name}_async", _checked_async)):
                if own in vars(client):  # Older stripe releases lack some of these methods.
                    setattr(client, own, checked(vars(client)[own]))
        _patched.add(client)


def _checked(send: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send)
    def checked(
        client: Any, method: str, url: str, headers: Any, post_data: Any = None, *more: Any, **options: Any
    ) -> Any:
        with Sending(method, url, headers, headers.get(_HEADER), post_data) as sending:
            response = send(client, method, url, headers, post_data, *more, **options)
            sending.responded(response[1], None)
            return response

    return checked


def _checked_async(send: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send)
    async def checked(
        client: Any, method: str, url: str, headers: Any, post_data: Any = None, *more: Any, **options: Any
    ) -> Any:
        with Sending(method, url, headers, headers.get(_HEADER), post_data) as sending:
            response = await send(client, method, url, headers, post_data, *more, **options)
            sending.responded(response[1], None)
            return response

    return checked
