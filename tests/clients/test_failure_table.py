"""Danger: the same failure is read in one way for one client, and in another way for the next.

Every client meets every failure on a real socket. ``DIFFERS`` has the cells that are not alike, with reasons.
"""

from __future__ import annotations

import asyncio
import http.client
import smtplib
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from types import FrameType, SimpleNamespace
from typing import Any
from unittest.mock import ANY

import aiosmtplib
import httpx2
import pytest
import trustme
import urllib3
from support import http_clients as clients
from support import peers
from support.http_clients import Call, at, raised

from effectlog._base.internals import of_clients
from effectlog._core.client_errors.failures import WRAPS_NOT_SENT
from effectlog._core.client_errors.read_errors import is_down, may_be_5xx, retry_delay_of, slow_down_delay_of
from effectlog.clients import failures as groups
from effectlog.clients.failures import NOT_SENT, NOT_SENT_SMTP, REFUSED_SMTP
from effectlog.destinations.responses import read_answer

BRIEF = 0.15
NO_SUCH_HOST = "http://no-such-host.invalid"
AUTHORITY = trustme.CA()


@pytest.fixture(autouse=True)
def _local(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    clients.stay_local(monkeypatch)
    begin = http.client.HTTPResponse.begin
    with ExitStack() as stack:  # urllib3 leaves a response open if it rejects a header.
        monkeypatch.setattr(http.client.HTTPResponse, "begin", lambda self: begin(stack.enter_context(self)))
        yield


# --- All that is read from an error -------------------------------------------------------------------------


@dataclass(frozen=True)
class Reading:
    not_sent: bool = False
    refused_for_good: bool = False
    may_have_arrived: bool = False
    """So a second try in its ``except`` block proves nothing."""
    outage: bool | None = True
    may_be_5xx: bool = False
    status: int | None = None
    code: bool = False
    """The provider's code in the body was found."""
    retry_after: float = 0
    after_another: bool = False
    """The status answers a later request than the first."""


def read(send: Callable[[], Any], group: type[Exception]) -> Reading:
    def twice() -> None:
        try:
            send()
        except Exception as first:
            errors.append(first)
            with peers.refusing() as port:
                socket.create_connection(("127.0.0.1", port))

    errors: list[Exception] = []
    second = raised(twice)
    [error] = errors
    print(repr(error))
    own = RuntimeError("the application's own error")
    own.__cause__ = error
    assert isinstance(error, group) == isinstance(error, NOT_SENT) == isinstance(own, WRAPS_NOT_SENT)
    assert is_down(error) == is_down(own) == is_down(ExceptionGroup("tasks", [error]))
    assert retry_delay_of(error) == slow_down_delay_of(own)
    answer = read_answer(error)
    return Reading(
        not_sent=isinstance(error, NOT_SENT),
        refused_for_good=isinstance(error, REFUSED_SMTP),
        may_have_arrived=not isinstance(second, NOT_SENT),
        outage=is_down(error),
        may_be_5xx=may_be_5xx(error),
        status=answer.status,
        code="too_bad" in answer.codes,
        retry_after=retry_delay_of(error),
        after_another=bool(answer.status and answer.retries),
    )


UNSENT = Reading(not_sent=True)
LOST = Reading(may_have_arrived=True)

# --- HTTP: each failure yields the call that meets it -------------------------------------------------------


@cache
def certificate(name: str = "127.0.0.1", *, trusted: bool = True) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (AUTHORITY if trusted else trustme.CA()).issue_cert(name).configure_cert(context)
    return context


@contextmanager
def to(peer: Callable[[], Any], scheme: str = "http", **options: Any) -> Iterator[Call]:
    with peer() as port, AUTHORITY.cert_pem.tempfile() as trusted:
        yield at(port, scheme, trusted=trusted, **options)


def saying(*replies: bytes, tls: ssl.SSLContext | None = None, **options: Any) -> Any:
    """Reads a whole request for each reply. The reply bypasses TLS, which breaks it."""
    left = list(replies)

    def talk(connection: socket.socket) -> None:
        with ExitStack() as stack:
            source = stack.enter_context(tls.wrap_socket(connection.dup(), True)) if tls else connection
            stream = stack.enter_context(source.makefile("rb"))
            stream.readline()
            stream.read(int(http.client.parse_headers(stream).get("Content-Length", 0)))
            connection.sendall(left.pop(0) if left else b"")
            connection.shutdown(socket.SHUT_WR)

    return to(partial(peers._serving, talk), "https" if tls else "http", **options)


def reply(status: int, *headers: str) -> bytes:
    body = '{"code": "too_bad", "error": {"code": "too_bad"}}'
    head = [f"HTTP/1.1 {status} X", "Connection: close", f"Content-Length: {len(body)}", *headers]
    return "\r\n".join([*head, "", body]).encode()


@contextmanager
def address(url: str) -> Iterator[Call]:
    with AUTHORITY.cert_pem.tempfile() as trusted:
        yield Call(url, trusted=trusted)


@contextmanager
def as_proxy(failure: Any, scheme: str = "http") -> Iterator[Call]:
    with failure as call:
        yield replace(call, url=f"{scheme}://no-such-host.invalid", proxy=call.url)


@contextmanager
def redirect_to(failure: Any, status: int = 303) -> Iterator[Call]:
    with failure as target, saying(reply(status, f"Location: {target.url}")) as call:
        yield call


def answered(status: int, **more: Any) -> Reading:
    failed = status >= 500
    usual = Reading(status=status, code=True, outage=failed, may_be_5xx=failed, may_have_arrived=failed)
    return replace(usual, **more)


IMPATIENT = {"timeout": BRIEF, "to_connect": BRIEF}
DOUBT = replace(LOST, outage=ANY, may_be_5xx=ANY)
"""For nonsense from the server. Clients disagree on whether that is a response at all."""

FAILURES: dict[str, tuple[Callable[[], Any], Reading]] = {
    "refused": (lambda: to(peers.refusing), UNSENT),
    "no such host": (lambda: address(NO_SUCH_HOST), UNSENT),
    "connect timeout": (lambda: to(peers.overfull, **IMPATIENT), UNSENT),
    "untrusted certificate": (lambda: saying(tls=certificate(trusted=False)), UNSENT),
    "another's certificate": (lambda: saying(tls=certificate("other.invalid")), UNSENT),
    "handshake reset": (lambda: to(peers.resetting, "https"), UNSENT),
    "handshake timeout": (lambda: to(peers.silent, "https", **IMPATIENT), UNSENT),
    "proxy refused": (lambda: as_proxy(to(peers.refusing)), UNSENT),
    "tunnel denied": (lambda: as_proxy(saying(reply(403)), "https"), UNSENT),
    "read timeout": (lambda: to(peers.silent, timeout=BRIEF), LOST),
    "reset": (lambda: to(peers.resetting), LOST),
    "closed": (saying, LOST),
    "TLS error after the request": (lambda: saying(reply(200), tls=certificate()), LOST),
    "proxy reset": (lambda: as_proxy(to(peers.resetting)), LOST),
    "proxy closed": (lambda: as_proxy(saying()), LOST),
    "proxy silent": (lambda: as_proxy(to(peers.silent, timeout=BRIEF)), LOST),
    "body breaks off": (lambda: saying(reply(200)[:-5]), replace(LOST, may_be_5xx=True)),
    "no HTTP": (lambda: saying(b"hello\r\n\r\n"), replace(LOST, may_be_5xx=True)),
    "two lengths": (lambda: saying(reply(200, "Content-Length: 7")[:-5]), DOUBT),
    "303, refused": (lambda: redirect_to(to(peers.refusing)), LOST),
    "307, refused": (lambda: redirect_to(to(peers.refusing), 307), LOST),
    "303, no such host": (lambda: redirect_to(address(NO_SUCH_HOST)), LOST),
    "303, bad certificate": (lambda: redirect_to(saying(tls=certificate(trusted=False))), LOST),
    "303, bad scheme": (lambda: redirect_to(address("nothing://127.0.0.1/")), DOUBT),
    "303, 401": (
        lambda: redirect_to(saying(reply(401))),
        answered(401, after_another=True, may_have_arrived=ANY),
    ),
    "400": (lambda: saying(reply(400)), answered(400)),
    "429": (lambda: saying(reply(429, "Retry-After: 42")), answered(429, retry_after=42)),
    "500": (lambda: saying(reply(500)), answered(500)),
    "503": (lambda: saying(reply(503, "Retry-After: 42")), answered(503, retry_after=42)),
}

CLIENTS = {
    "httpx": (clients.by_httpx, groups.NOT_SENT_HTTPX),
    "httpx-async": (clients.by_async_httpx, groups.NOT_SENT_HTTPX),
    "httpx2": (partial(clients.by_httpx, library=httpx2), groups.NOT_SENT_HTTPX),
    "httpx2-async": (partial(clients.by_async_httpx, library=httpx2), groups.NOT_SENT_HTTPX),
    "requests": (clients.by_requests, groups.NOT_SENT_REQUESTS),
    "urllib3": (clients.by_urllib3, groups.NOT_SENT_REQUESTS),
    "aiohttp": (clients.by_aiohttp, groups.NOT_SENT_AIOHTTP),
    "urllib": (clients.by_urllib, groups.NOT_SENT_SOCKET),
    "botocore": (clients.by_botocore, groups.NOT_SENT_BOTOCORE),
    "stripe": (clients.by_stripe, groups.NOT_SENT_STRIPE),
    "stripe-httpx": (partial(clients.by_stripe, over="httpx"), groups.NOT_SENT_STRIPE),
    "stripe-aiohttp": (partial(clients.by_stripe, over="aiohttp"), groups.NOT_SENT_STRIPE),
    "twilio": (clients.by_twilio, groups.NOT_SENT_REQUESTS),
    "sendgrid": (clients.by_sendgrid, groups.NOT_SENT_SOCKET),
}

STATUSES = ("4", "5", "303, 401")
DIFFERS: list[tuple[str, tuple[str, ...], dict[str, Any] | None]] = [
    # It raises nothing for a status.
    ("urllib3", STATUSES, None),
    # They don't follow these redirects.
    ("botocore stripe-httpx twilio", ("30",), None),
    ("urllib sendgrid", ("307", "303, bad scheme"), None),
    # The body is still on the socket, and reading an error never uses the network.
    ("aiohttp urllib", STATUSES, {"code": False}),
    # Its error keeps no trace of a redirect, and a 401 counts as a refused API key.
    ("stripe stripe-aiohttp", ("303, 401",), {"after_another": False, "not_sent": True}),
    # It raises the same error as for a closed connection.
    ("httpx httpx-async httpx2 httpx2-async stripe-httpx", ("no HTTP",), {"may_be_5xx": False}),
    # Only aiohttp reports the proxy's status.
    ("aiohttp stripe-aiohttp", ("tunnel",), {"status": 403, "outage": ANY}),
    # Its error keeps no headers.
    ("twilio", STATUSES, {"retry_after": 0}),
]
"""Clients, how the failures' names begin, and what is read instead. None: no such failure."""


def cells() -> Iterator[Any]:
    for failure, (_, usual) in FAILURES.items():
        for client in CLIENTS:
            found = [how for who, when, how in DIFFERS if client in who.split() and failure.startswith(when)]
            if None not in found:
                expected = replace(usual, **{name: value for how in found for name, value in how.items()})
                yield pytest.param(client, failure, expected, id=f"{failure}-{client}")


@pytest.mark.parametrize(("client", "failure", "expected"), list(cells()))
def test_every_http_clients_error_is_read_alike(client: str, failure: str, expected: Reading) -> None:
    send, group = CLIENTS[client]
    with FAILURES[failure][0]() as call:
        assert vars(read(partial(send, call), group)) == vars(expected)


def test_a_get_whose_response_has_a_bad_header_was_sent() -> None:
    """Some SMS gateways send a message for a GET."""
    with saying(reply(200, "Content-Length: 7")) as call, clients.session_for(call) as session:
        error = raised(session.get, call.url)
    assert (type(error).__name__, isinstance(error, NOT_SENT)) == ("InvalidHeader", False)


# --- A client's own retries ---------------------------------------------------------------------------------

REPEATING = {
    **{name: send for name, (send, _) in CLIENTS.items() if name.startswith("stripe")},
    **{name: CLIENTS[name][0] for name in ("requests", "urllib3", "aiohttp", "botocore", "twilio")},
    "xmlrpc": clients.by_xmlrpc,
    "httplib2": clients.by_httplib2,
    "tenacity": clients.by_tenacity,
    "tenacity-loop": clients.by_tenacity_loop,
    "aiohttp-retry": clients.by_aiohttp_retry,
}


@pytest.mark.parametrize("client", REPEATING)
def test_a_refused_retry_proves_nothing_of_the_try_before(client: str) -> None:
    with to(peers.vanishing, tries=2) as call:
        error = raised(REPEATING[client], call)
    assert "onnect" in repr(error), "it is the refused retry that is seen"
    assert not isinstance(error, (NOT_SENT, WRAPS_NOT_SENT)), repr(error)
    with to(peers.refusing) as call:
        assert isinstance(raised(REPEATING[client], call), NOT_SENT)


@pytest.mark.parametrize("client", ["requests", "botocore", "tenacity", "tenacity-loop", "aiohttp-retry"])
@pytest.mark.parametrize("first", [b"", reply(500)], ids=["lost", "500"])
def test_a_429_to_a_retry_proves_nothing_of_the_try_before(client: str, first: bytes) -> None:
    """The errors of Twilio, Stripe and aiohttp keep no trace of their own retries."""
    for replies in ([first, reply(429)], [reply(429)]):
        with saying(*replies, tries=len(replies)) as call:
            answer = read_answer(raised(REPEATING[client], call))
        assert (answer.status, answer.retries) == (429, len(replies) - 1)


@pytest.mark.parametrize("failure", ["refused", "untrusted certificate"])
def test_urllib3s_history_proves_that_no_try_connected(failure: str) -> None:
    with FAILURES[failure][0]() as call:
        assert isinstance(raised(clients.by_requests, replace(call, tries=3)), NOT_SENT)


@pytest.mark.parametrize(("status", "outage"), [(429, False), (503, True)])
def test_the_status_that_used_up_urllib3s_retries_decides_on_an_outage(status: int, outage: bool) -> None:
    with saying(*[reply(status)] * 2) as call, clients.session_for(call) as session:
        session.get_adapter(call.url).max_retries = urllib3.Retry(1, status_forcelist=[status])
        assert is_down(raised(session.get, call.url)) is outage


class Renamed:
    """A frame as it would be if its package had renamed a function or a variable."""

    def __init__(self, old: str, frame: FrameType) -> None:
        self.f_globals = frame.f_globals
        self.f_locals = {name: value for name, value in frame.f_locals.items() if name != old}
        self.f_code = SimpleNamespace(co_name="new" if frame.f_code.co_name == old else frame.f_code.co_name)


@pytest.mark.parametrize(
    ("client", "earlier"),
    [(client, "try") for client in REPEATING if client != "httplib2"]
    + [
        (client, "redirect")
        for client in ("httpx", "httpx2-async", "requests", "urllib3", "aiohttp", "urllib")
    ],
)
def test_no_rename_in_a_client_hides_an_earlier_request(
    client: str, earlier: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with to(peers.vanishing, tries=2) if earlier == "try" else redirect_to(to(peers.refusing)) as call:
        error = raised(REPEATING.get(client) or CLIENTS[client][0], call)
    real, renamed, names, link = of_clients._frames, cache(Renamed), set(), error
    while link is not None:
        names |= {name for frame in real(link) for name in (frame.f_code.co_name, *frame.f_locals)}
        link = link.__cause__ or link.__context__
    for name in names:
        monkeypatch.setattr(of_clients, "_frames", lambda one, old=name: (renamed(old, f) for f in real(one)))
        assert not isinstance(error, NOT_SENT), name


# --- SMTP ---------------------------------------------------------------------------------------------------

SENDER, RECIPIENTS = "shop@example.org", ["a@example.org", "b@example.org"]


def by_smtplib(port: int, timeout: float = 20, step: str = "") -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connect = partial(smtplib.SMTP_SSL, context=tls) if step == "tls" else smtplib.SMTP
    with connect("127.0.0.1", port, "localhost", timeout=timeout) as client:
        if step == "starttls":
            client.starttls(context=tls)
        if step == "login":
            client.login("shop", "secret")
        client.sendmail(SENDER, RECIPIENTS, "thanks", ["SMTPUTF8"] * (step == "utf8"))
        if step == "noop":
            with suppress(OSError):
                client.noop()
            client.noop()
        if step != "exit":  # Only the end of the block checks the reply to QUIT.
            client.quit()


def by_aiosmtplib(port: int, timeout: float = 20, step: str = "") -> None:
    async def send() -> None:
        tls = {
            "tls_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
            "use_tls": step == "tls",
            "start_tls": False,
        }
        async with aiosmtplib.SMTP(
            hostname="127.0.0.1", port=port, local_hostname="localhost", timeout=timeout, **tls
        ) as client:
            if step == "starttls":
                await client.starttls()
            if step == "login":
                await client.login("shop", "secret")
            await client.sendmail(SENDER, RECIPIENTS, "thanks", mail_options=["SMTPUTF8"] * (step == "utf8"))
            if step == "noop":
                with suppress(OSError):
                    await client.noop()
                await client.noop()
            await client.quit()

    asyncio.run(send())


def smtp(**replies: Any) -> Callable[[], Any]:
    return partial(peers.smtp, **{"ehlo": "250-here\r\n250-STARTTLS\r\n250 AUTH PLAIN", **replies})


def handshake(connection: socket.socket) -> None:
    certificate().wrap_socket(connection.dup(), server_side=True).close()


DECLINED = replace(UNSENT, outage=False)
FOR_GOOD = replace(DECLINED, refused_for_good=True)
UNSUPPORTED = replace(UNSENT, outage=None)
STARTTLS, LOGIN, WAIT = {"step": "starttls"}, {"step": "login"}, {"timeout": BRIEF}
MAIL_FAILURES = {
    "refused": (peers.refusing, {}, UNSENT),
    "connect timeout": (peers.overfull, WAIT, UNSENT),
    "bad certificate": (partial(peers._serving, handshake), {"step": "tls"}, UNSENT),
    "greeting 421": (smtp(greeting="421 busy"), {}, UNSENT),
    "greeting 554": (smtp(greeting="554 go away"), {}, UNSENT),
    "greeting dropped": (smtp(greeting=""), {}, UNSENT),
    "greeting timeout": (smtp(greeting=None), WAIT, UNSENT),
    "EHLO 550": (smtp(ehlo="550 no", helo="550 no"), {}, DECLINED),
    "EHLO dropped": (smtp(ehlo=""), {}, UNSENT),
    "EHLO timeout": (smtp(ehlo=None), WAIT, UNSENT),
    "STARTTLS missing": (peers.smtp, STARTTLS, UNSUPPORTED),
    "STARTTLS 454": (smtp(starttls="454 not now"), STARTTLS, DECLINED),
    "STARTTLS dropped": (smtp(starttls=""), STARTTLS, UNSENT),
    "STARTTLS bad certificate": (smtp(starttls="220 go", tls=certificate()), STARTTLS, UNSENT),
    "AUTH missing": (peers.smtp, LOGIN, UNSUPPORTED),
    "AUTH 535": (smtp(auth="535 wrong"), LOGIN, DECLINED),
    "AUTH dropped": (smtp(auth=""), LOGIN, UNSENT),
    "AUTH timeout": (smtp(auth=None), LOGIN | WAIT, UNSENT),
    "SMTPUTF8 missing": (smtp(), {"step": "utf8"}, UNSUPPORTED),
    "MAIL 451": (smtp(mail="451 not now"), {}, UNSENT),
    "MAIL 550": (smtp(mail="550 not you"), {}, FOR_GOOD),
    "RCPT 421": (smtp(rcpt="421 closing"), {}, UNSENT),
    "RCPT 450": (smtp(rcpt="450 greylisted"), {}, DECLINED),
    "RCPT 451": (smtp(rcpt="451 broken"), {}, UNSENT),
    "RCPT 550": (smtp(rcpt="550 unknown"), {}, FOR_GOOD),
    "RCPT dropped": (smtp(rcpt=""), {}, LOST),  # The connection may have carried an earlier mail.
    "DATA 554": (smtp(data="554 no"), {}, FOR_GOOD),
    "end 451": (smtp(end="451 try later"), {}, UNSENT),
    "end 554": (smtp(end="554 spam"), {}, FOR_GOOD),
    "end dropped": (smtp(end=""), {}, LOST),
    "end timeout": (smtp(end=None), {"timeout": 2}, LOST),
    "NOOP dropped": (smtp(noop=""), {"step": "noop"}, LOST),
    "QUIT dropped": (smtp(quit=""), {}, LOST),
    "QUIT 550": (smtp(quit="550 no"), {"step": "exit"}, Reading(outage=False, may_have_arrived=ANY)),
}


@pytest.mark.parametrize(
    ("failure", "send"),
    [
        (failure, send)
        for failure in MAIL_FAILURES
        for send in (by_smtplib, by_aiosmtplib)
        if (failure, send) != ("QUIT dropped", by_aiosmtplib)  # Since version 6, it takes that for a goodbye.
    ],
)
def test_every_mail_clients_error_is_read_alike(send: Callable[..., None], failure: str) -> None:
    peer, options, expected = MAIL_FAILURES[failure]
    with peer() as port:
        found = read(partial(send, port, **options), NOT_SENT_SMTP)
    assert vars(found) == vars(replace(expected, may_be_5xx=ANY))  # Only contracts for HTTP ask that.
