"""Danger: a client helper leaks a key outside its effect, replaces the user's own, or drops it."""

from __future__ import annotations

import base64
import pickle
from collections.abc import Iterator
from datetime import UTC, datetime
from email.message import EmailMessage
from typing import Any

import httpx
import httpx2
import pytest
import requests
from support import peers

from effectlog import EffectConflict
from effectlog._base.contract import EXAMPLE_OPERATION_ID, Destination
from effectlog._core.context import Request, place
from effectlog.clients import httpx2 as for_httpx2
from effectlog.clients.httpx import AsyncEffectKeyTransport, EffectKeyAuth, EffectKeyTransport
from effectlog.clients.requests import EffectKeyAdapter, carry_key
from effectlog.clients.smtp import stamp
from effectlog.clients.stripe import request_options
from effectlog.destinations import CHECKOUT_COM, SES, SQUARE, STRIPE
from effectlog.store.rows import RequestClock

FIRST = RequestClock(datetime(2026, 11, 5, 12, 30, 15, tzinfo=UTC).timestamp(), boot=1.0, boot_id="a boot")


@pytest.fixture
def inside(request: pytest.FixtureRequest) -> Iterator[Request | None]:
    """Be in the function of an effect with the given contract, or outside any."""
    current = None
    if request.param != "outside":
        current = Request(None, "mail", request.param, FIRST, EXAMPLE_OPERATION_ID)
    token = place.set(current)
    yield current
    place.reset(token)


def effect_with(*contracts: object) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(
        "inside", contracts, indirect=True, ids=lambda c: c.name if isinstance(c, Destination) else str(c)
    )


@pytest.fixture
def server() -> Iterator[tuple[str, list[dict[str, str]]]]:
    with peers.answering(200, {}) as running:
        yield running


async def every_client(url: str, headers: dict[str, str] | None = None) -> None:
    for client in (
        httpx.Client(auth=EffectKeyAuth()),
        httpx.Client(transport=EffectKeyTransport()),
        httpx2.Client(auth=for_httpx2.EffectKeyAuth()),
        httpx2.Client(transport=for_httpx2.EffectKeyTransport()),
    ):
        with client:
            client.post(url, headers=headers)
    for asynchronous in (
        httpx.AsyncClient(auth=EffectKeyAuth()),
        httpx.AsyncClient(transport=AsyncEffectKeyTransport()),
        httpx2.AsyncClient(auth=for_httpx2.EffectKeyAuth()),
        httpx2.AsyncClient(transport=for_httpx2.AsyncEffectKeyTransport()),
    ):
        async with asynchronous:
            await asynchronous.post(url, headers=headers)
    with carry_key(requests.Session()) as session:
        session.post(url, headers=headers)


@effect_with(STRIPE, CHECKOUT_COM)
async def test_every_client_sends_the_contracts_header(
    inside: Request, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    await every_client(url)
    assert inside.destination is not None
    header = inside.destination.key_field or ""
    assert [headers[header] for headers in received] == [EXAMPLE_OPERATION_ID] * 9


@effect_with("outside", None, SES, SQUARE)
async def test_nothing_is_sent_outside_or_where_no_header_carries_the_key(
    inside: Request | None, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    await every_client(url)
    assert len(received) == 9
    for headers in received:
        assert EXAMPLE_OPERATION_ID not in headers.values()


@effect_with(STRIPE)
async def test_a_key_of_the_users_own_is_left_alone(
    inside: Request, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    await every_client(url, {"idempotency-key": "mine"})
    assert [headers.get_all("Idempotency-Key") for headers in received] == [["mine"]] * 9  # type: ignore[attr-defined]


@effect_with(None)
def test_a_default_header_serves_effects_without_a_contract(
    inside: Request, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    with httpx.Client(auth=EffectKeyAuth(default_header="X-Key")) as client:
        client.post(url)
    with carry_key(requests.Session(), default_header="X-Key") as session:
        session.post(url)
    assert [headers["X-Key"] for headers in received] == [EXAMPLE_OPERATION_ID] * 2


class Challenged(httpx.Auth):
    """Asks twice, as a digest login does."""

    def auth_flow(self, request: httpx.Request):  # type: ignore[no-untyped-def]
        yield request
        request.headers["X-Second"] = "1"
        yield request


@effect_with(STRIPE)
def test_a_user_and_password_log_in_as_without_the_adapter(
    inside: Request, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    for library, adapter in [(httpx, tuple), (httpx, EffectKeyAuth), (httpx2, for_httpx2.EffectKeyAuth)]:
        library.post(url, auth=adapter(("me", "secret")))
    assert [headers["Authorization"] for headers in received] == ["Basic bWU6c2VjcmV0"] * 3


@effect_with(STRIPE)
async def test_another_authentication_still_runs_to_its_end(
    inside: Request, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    with httpx.Client(auth=EffectKeyAuth(httpx.BasicAuth("me", "secret"))) as client:
        client.post(url)
    async with httpx.AsyncClient(auth=EffectKeyAuth(Challenged())) as asynchronous:
        await asynchronous.post(url)
    assert received[0]["Authorization"] == "Basic " + base64.b64encode(b"me:secret").decode()
    assert [headers["X-Second"] for headers in received] == [None, None, "1"]
    assert {headers["Idempotency-Key"] for headers in received} == {EXAMPLE_OPERATION_ID}


def test_a_pickled_adapter_keeps_its_header() -> None:
    copy = pickle.loads(pickle.dumps(EffectKeyAdapter(pool_maxsize=3, default_header="X-Key")))
    assert vars(copy)["_default_header"] == "X-Key"
    assert vars(copy)["_pool_maxsize"] == 3


@effect_with(STRIPE)
def test_stripes_options_take_the_key_unless_there_is_one(inside: Request) -> None:
    assert request_options(stripe_account="a") == {
        "idempotency_key": EXAMPLE_OPERATION_ID,
        "stripe_account": "a",
    }
    assert request_options(idempotency_key="mine") == {"idempotency_key": "mine"}


@effect_with("outside")
def test_outside_an_effect_options_and_mails_stay_as_they_are(inside: None) -> None:
    assert request_options(stripe_account="a") == {"stripe_account": "a"}
    assert stamp(EmailMessage()).items() == []


def mail(sender: str = "Shop <shop@example.org>", to: str = "Ann <ann@example.com>") -> EmailMessage:
    message = EmailMessage()
    message["From"], message["To"] = sender, to
    message.set_content("Hello")
    message.add_attachment(b"%PDF", maintype="application", subtype="pdf")
    return message


@effect_with(None)
def test_a_mail_has_one_identity_in_every_attempt(inside: Request) -> None:
    stamped = stamp(mail())
    assert stamped["Message-ID"] == f"<{EXAMPLE_OPERATION_ID}@example.org>"
    assert stamped["Date"] == "Thu, 05 Nov 2026 12:30:15 +0000"
    assert stamp(mail()).items() == stamped.items()
    stamped.as_bytes()  # Draws the boundary between its parts.
    assert stamp(stamped).items() == stamped.items()


@effect_with(None)
@pytest.mark.parametrize(
    ("sender", "domain", "expected"),
    [("nobody", None, "effectlog.invalid"), ("a@b.org", None, "b.org"), ("a@b.org", "c.org", "c.org")],
)
def test_a_mails_identity_has_a_domain(
    inside: Request, sender: str, domain: str | None, expected: str
) -> None:
    assert stamp(mail(sender), domain=domain)["Message-ID"] == f"<{EXAMPLE_OPERATION_ID}@{expected}>"


@effect_with(None)
def test_two_mails_never_have_one_identity(inside: Request) -> None:
    stamp(mail())
    with pytest.raises(EffectConflict, match=r"a mail to Ann .* so a mail to Bob .* a Message-ID of its own"):
        stamp(mail(to="Bob <bob@example.com>"))
    other = mail()
    other["Subject"] = "Another one"
    with pytest.raises(EffectConflict, match="with other content"):
        stamp(other)
    own = mail(to="Bob <bob@example.com>")
    own["Message-ID"] = "<mine@example.org>"
    assert stamp(own)["Message-ID"] == "<mine@example.org>"


@effect_with(STRIPE)
async def test_a_client_that_has_moved_to_httpx2_keeps_its_transport(
    inside: Request, server: tuple[str, list[dict[str, str]]]
) -> None:
    url, received = server
    transport: Any = EffectKeyTransport()
    with httpx2.Client(transport=transport) as client:
        client.post(url)
    transport = AsyncEffectKeyTransport()
    async with httpx2.AsyncClient(transport=transport) as asynchronous:
        await asynchronous.post(url)
    assert [headers["Idempotency-Key"] for headers in received] == [EXAMPLE_OPERATION_ID] * 2
