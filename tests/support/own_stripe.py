"""A Stripe of the test's own, for test modules that import the fixture by name."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import stripe

from support.stripe_server import StripeServer, stripe_server


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StripeServer]:
    """The SDK's global client sends to it, and retries only if a test asks for that."""
    http = stripe.HTTPXClient(allow_sync_methods=True)
    with stripe_server() as serving:
        settings = {"api_key": "sk_test_x", "api_base": serving.url, "max_network_retries": 0}
        for name, value in (settings | {"default_http_client": http}).items():
            monkeypatch.setattr(stripe, name, value)
        monkeypatch.setattr(stripe.HTTPClient, "_sleep_time_seconds", lambda *_: 0)
        yield serving
    http.close()
