"""The examples' stand-in for Stripe, for test modules that import the fixture by name."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import stripe
from local_stripe import Stripe

from support.mail_server import reserved_port
from support.running_shop import Network, in_thread


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    """The SDK's global client sends through it to ``network.provider``, and doesn't retry."""
    http = stripe.HTTPXClient(allow_sync_methods=True)
    with in_thread(Stripe()) as provider, reserved_port() as port:
        (way := Network(port, provider)).up()
        settings = {"api_key": "sk_test_local", "api_base": way.url, "max_network_retries": 0}
        for name, value in (settings | {"default_http_client": http}).items():
            monkeypatch.setattr(stripe, name, value)
        yield way
        http.close()
        way.down()
