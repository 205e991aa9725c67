"""A Stripe of the test's own, for test modules that import the fixture by name."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
import stripe

from support.stripe_server import StripeServer, stripe_server


@contextmanager
def sdk_sending_to(url: str, key: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Point the SDK's global client there, without retries."""
    with closing(stripe.HTTPXClient(allow_sync_methods=True)) as http:
        settings = {"api_key": key, "api_base": url, "max_network_retries": 0, "default_http_client": http}
        for name, value in settings.items():
            monkeypatch.setattr(stripe, name, value)
        yield


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StripeServer]:
    """The SDK's global client sends to it, and retries only if a test asks for that."""
    with stripe_server() as serving, sdk_sending_to(serving.url, "sk_test_x", monkeypatch):
        monkeypatch.setattr(stripe.HTTPClient, "_sleep_time_seconds", lambda *_: 0)
        yield serving
