"""The examples' stand-in for Stripe, for test modules that import the fixture by name."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from local_stripe import Refusal, Stripe

from support.mail_server import reserved_port
from support.own_stripe import sdk_sending_to
from support.peers import in_thread
from support.running_shop import Network


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    """The SDK's global client sends through it to ``network.provider``, and doesn't retry."""
    with in_thread(Stripe()) as provider, reserved_port() as port:
        (way := Network(port, provider)).up()
        with sdk_sending_to(way.url, "sk_test_local", monkeypatch):
            yield way
        way.down()


def store_an_error(
    provider: Stripe, step: str, status: int, before: Callable[[dict], object] = lambda _: None, **fields: str
) -> None:
    """Let this step of the stand-in fail once, after its execution has begun. ``before`` gets its intent."""

    def fail(subject: dict, *_: object) -> None:
        delattr(provider, step)
        before(subject)
        raise Refusal("it has failed", status, executed=True, **fields)

    setattr(provider, step, fail)
