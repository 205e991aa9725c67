"""Recognises a test's mock of Stripe's SDK, so that the test gets the outcome that production would.

A mock sends nothing. Without a mock, an unseen request proves nothing: the function may have written through
another client, or on a thread that isn't bound to the attempt.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from effectlog._core.context import Request
from effectlog._core.providers.stripe_sdk import is_stripe, sent_in

HOW_TO_MOCK: Final = 'In a test, mock a method of the SDK itself, as patch("stripe.Refund.create") does'
_BASES: Final = {
    "stripe._api_resource": "APIResource",
    "stripe._stripe_service": "StripeService",
    "stripe._stripe_client": "StripeClient",
}
"""The classes whose subclasses send requests, by module."""


def is_mocked(request: Request) -> bool:
    """Whether a call under a Stripe contract made no visible request, while a part of the SDK is replaced."""
    in_test = "unittest.mock" in sys.modules or "pytest" in sys.modules
    if not in_test or not is_stripe(request.destination) or request.writes or sent_in(request):
        return False
    # The SDK loads its classes on demand, and a test can't replace one without loading it.
    kinds: list[Any] = [_names_of(module).get(name) for module, name in _BASES.items()]
    for kind in filter(_is_genuine, kinds):
        kinds += kind.__subclasses__()
        exported = _names_of(kind.__module__.rpartition(".")[0]).get(kind.__name__, kind)
        members = [one for name, one in vars(kind).copy().items() if not name.startswith("_")]
        methods = [one for one in members if callable(one) or isinstance(one, classmethod)]
        if not all(map(_is_genuine, [exported, *methods])):
            return True
    return any(hasattr(type(one), "assert_called") for one in _names_of("stripe").copy().values())


def _names_of(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})


def _is_genuine(value: object) -> bool:
    """``autospec`` copies the module's name, as a tracer's wrapper does, but it adds a mock's methods."""
    of_sdk = str(getattr(value, "__module__", "")).partition(".")[0] == "stripe"
    return of_sdk and not hasattr(value, "assert_called")
