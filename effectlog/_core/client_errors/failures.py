"""Defines the exception groups that ``effectlog.clients.failures`` documents and exports."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NoReturn, cast

from effectlog._base.http_errors import with_status
from effectlog._base.internals.of_clients import (
    aiohttp_may_have_sent,
    answers_a_read,
    failed_to_connect,
    is_a,
    is_first,
    name_of,
    raised_in,
    wrapped_by,
)

Proof = Callable[[BaseException], bool]

_CHAIN: Final = 8
_PERMANENT: Final = 500  # RFC 5321: reply codes of 500 and above are permanent failures
_DATA_REFUSED: Final = 400
GROUPS: Final = "_effectlog_groups"
"""The attribute of a replayed error that names its groups. It lacks the traceback that some proofs read."""


class _Group(type):
    """Metaclass whose ``isinstance`` matches an error's class by name, then runs a check on the error."""

    proofs: dict[str, Proof]

    def __instancecheck__(cls, instance: Any) -> bool:
        if not isinstance(instance, BaseException):
            return False
        if (matched := vars(instance).get(GROUPS)) is not None:
            return cls.__name__ in matched
        proofs = (cls.proofs.get(name_of(kind)) for kind in type(instance).__mro__)
        return any(proves(instance) for proves in proofs if proves is not None)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return subclass is cls or any(name_of(base) in cls.proofs for base in subclass.__mro__)

    def __call__(cls, *_: Any, **__: Any) -> NoReturn:
        raise TypeError(f"{cls.__name__} is a group for not_applied= and final=; it can't be raised")


def groups_of(error: BaseException) -> list[str]:
    return [name for name, one in globals().items() if isinstance(one, _Group) and isinstance(error, one)]


def _group(name: str, doc: str, proofs: dict[str, Proof]) -> type[Exception]:
    """Create a group. ``proofs`` maps each class name to the check that its errors must pass."""
    group = _Group(
        name, (Exception,), {"__doc__": doc, "__module__": "effectlog.clients.failures", "proofs": proofs}
    )
    return cast("type[Exception]", group)  # Type checkers can't infer that this is an Exception class.


_by_httpx: Final = partial(is_first, client="httpx")

NOT_SENT_HTTPX: Final = _group(
    "NOT_SENT_HTTPX",
    "httpx or httpx2 could not connect, or never tried to.",
    {
        "httpx.ConnectError": _by_httpx,
        "httpx.ConnectTimeout": _by_httpx,
        "httpx.PoolTimeout": _by_httpx,
        "httpx.ProxyError": _by_httpx,
        "httpx.UnsupportedProtocol": _by_httpx,
        "httpx.InvalidURL": is_first,
    },
)

_by_aiohttp: Final = partial(is_first, client="aiohttp")

NOT_SENT_AIOHTTP: Final = _group(
    "NOT_SENT_AIOHTTP",
    "aiohttp could not connect (DNS, socket, certificate or proxy error) or timed out while connecting.",
    {
        "aiohttp.ClientConnectorError": _by_aiohttp,
        "aiohttp.ConnectionTimeoutError": _by_aiohttp,
        "aiohttp.ClientHttpProxyError": _by_aiohttp,
        "aiohttp.NonHttpUrlClientError": is_first,
        "aiohttp.InvalidURL": is_first,
    },
)


def _not_connected(error: BaseException) -> bool:
    return failed_to_connect(error) and is_first(error)


def _by_requests(error: BaseException) -> bool:
    wrapped = error.args[0] if error.args else None
    if not isinstance(wrapped, BaseException):
        return is_a(error, "requests.ConnectTimeout") and is_first(error, "requests")
    return _not_connected(wrapped) and is_first(error, "requests")


def _wraps_without_from(error: BaseException) -> bool:
    return is_first(error) and isinstance(wrapped_by(error), WRAPS_NOT_SENT)


NOT_SENT_REQUESTS: Final = _group(
    "NOT_SENT_REQUESTS",
    "requests or urllib3 could not connect, or never tried to.",
    {
        "requests.ConnectionError": _by_requests,
        "requests.ReadTimeout": _by_requests,  # Also raised for a timeout in the TLS handshake.
        "resend.ResendError": _wraps_without_from,
        "mollie.RequestError": _wraps_without_from,
        "urllib3.HTTPError": _not_connected,
        "requests.MissingSchema": is_first,
        "requests.InvalidSchema": is_first,
        "requests.InvalidURL": is_first,
        # Out of ``send``, it is about a header of the response.
        "requests.InvalidHeader": lambda error: is_first(error) and not raised_in(error, "requests", "send"),
    },
)


def _by_urllib(error: BaseException) -> bool:
    refused = isinstance(getattr(error, "reason", None), ConnectionRefusedError)
    return (refused or failed_to_connect(error)) and is_first(error, "urllib")


NOT_SENT_SOCKET: Final = _group(
    "NOT_SENT_SOCKET",
    "The host refused the connection, its name did not resolve, or urllib could not connect.",
    {"builtins.ConnectionRefusedError": is_first, "socket.gaierror": is_first, "urllib.URLError": _by_urllib},
)


def _smtp_data_refused(error: BaseException) -> bool:
    return _code(error) >= _DATA_REFUSED and is_first(error)


def _smtp_not_connected(error: BaseException) -> bool:
    early = ("connect", "ehlo", "helo", "starttls", "login")
    return any(raised_in(error, by, *early) for by in ("smtplib", "aiosmtplib")) and _not_connected(error)


def _code(error: BaseException) -> int:
    code = getattr(error, "smtp_code", getattr(error, "code", None))
    return code if isinstance(code, int) else 0


NOT_SENT_SMTP: Final = _group(
    "NOT_SENT_SMTP",
    "The SMTP server refused the message, even temporarily, or was not reached (smtplib, aiosmtplib).\n\n"
    "Matches if all recipients were refused; a partial refusal raises no exception. A disconnect or a\n"
    "timeout matches only up to the login, because later the server may have accepted the message.",
    {
        "builtins.OSError": _smtp_not_connected,
        "smtplib.SMTPConnectError": is_first,
        "smtplib.SMTPHeloError": is_first,
        "smtplib.SMTPAuthenticationError": is_first,
        "smtplib.SMTPSenderRefused": is_first,
        "smtplib.SMTPRecipientsRefused": is_first,
        "smtplib.SMTPNotSupportedError": is_first,
        "smtplib.SMTPDataError": _smtp_data_refused,
        "aiosmtplib.SMTPException": _smtp_not_connected,
        "aiosmtplib.SMTPNotSupported": is_first,
        "aiosmtplib.SMTPRecipientRefused": is_first,
        "aiosmtplib.SMTPConnectError": is_first,
        "aiosmtplib.SMTPHeloError": is_first,
        "aiosmtplib.SMTPAuthenticationError": is_first,
        "aiosmtplib.SMTPSenderRefused": is_first,
        "aiosmtplib.SMTPRecipientsRefused": is_first,
        "aiosmtplib.SMTPDataError": _smtp_data_refused,
        "builtins.ConnectionRefusedError": is_first,
        "socket.gaierror": is_first,
    },
)


def smtp_codes(error: BaseException) -> Iterator[int]:
    if is_a(error, "smtplib.SMTPRecipientsRefused") and isinstance(error.args[0], dict):
        yield from (answer[0] for answer in error.args[0].values())
    else:
        yield from map(_code, error.args[0] if is_a(error, "aiosmtplib.SMTPRecipientsRefused") else [error])


def _smtp_permanent(error: BaseException) -> bool:
    return all(code >= _PERMANENT for code in smtp_codes(error))  # A mail without a recipient gets no code.


REFUSED_SMTP: Final = _group(
    "REFUSED_SMTP",
    "For ``final=``: the SMTP server permanently refused (5xx) the sender, all recipients or the data.\n\n"
    "Also matches smtplib's error for a mail without a recipient.",
    {
        f"{client}.{name}": _smtp_permanent
        for client in ("smtplib", "aiosmtplib")
        for name in ("SMTPSenderRefused", "SMTPRecipientsRefused", "SMTPDataError")
    },
)


def _by_botocore(error: BaseException) -> bool:
    """Whether connecting failed. botocore uses the same classes for other failures, as behind a proxy."""
    wrapped = getattr(error, "kwargs", {}).get("error")
    mocked = wrapped is None and not is_a(error, "botocore.HTTPClientError", "botocore.SSLError")
    unsent = mocked or failed_to_connect(wrapped) or isinstance(wrapped, (NOT_SENT_HTTPX, NOT_SENT_AIOHTTP))
    return unsent and is_first(error, "botocore")


NOT_SENT_BOTOCORE: Final = _group(
    "NOT_SENT_BOTOCORE",
    "botocore or aiobotocore could not connect, or had no credentials, region or valid parameters.\n\n"
    "botocore retries even after a lost response, so an error after a retry proves nothing. Give the client\n"
    '``Config(retries={"total_max_attempts": 1})`` to leave retries to effectlog.',
    {
        "botocore.EndpointConnectionError": _by_botocore,
        "botocore.ConnectTimeoutError": _by_botocore,
        "botocore.ProxyConnectionError": _by_botocore,
        "botocore.SSLError": _by_botocore,
        "botocore.HTTPClientError": _by_botocore,
        "botocore.NoCredentialsError": is_first,
        "botocore.PartialCredentialsError": is_first,
        "botocore.NoRegionError": is_first,
        "botocore.ParamValidationError": is_first,
    },
)


def _by_stripe(error: BaseException) -> bool:
    """Whether Stripe's generic connection error was caused by a failure to connect on the first try."""
    return is_first(error, "stripe") and never_connected(error)


def never_connected(error: object) -> bool:
    """Whether the one try that has raised this error of Stripe's SDK failed to connect."""
    return isinstance(error, Exception) and isinstance(error.__cause__, WRAPS_NOT_SENT)


def _causes(error: BaseException) -> Iterator[BaseException]:
    cause = error.__cause__
    for _ in range(_CHAIN):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__


def _always(error: BaseException) -> bool:  # noqa: ARG001 - must match the Proof signature
    return True


NOT_SENT_STRIPE: Final = _group(
    "NOT_SENT_STRIPE",
    "Stripe's client could not connect, or its API key was refused.\n\n"
    "A connection failure after a retry proves nothing. A ``StripeClient`` doesn't retry by default, but\n"
    "``stripe.Refund.create`` and its like retry twice unless you set ``stripe.max_network_retries = 0``.",
    {
        "stripe.AuthenticationError": _always,  # Earlier tries used the same invalid API key.
        "stripe.APIConnectionError": _by_stripe,
    },
)

CARD_DECLINED_STRIPE: Final = _group(
    "CARD_DECLINED_STRIPE",
    "For ``final=``: the card was declined. Resending with the same key returns the same response.",
    {"stripe.CardError": _always},
)

NOT_SENT: Final = _group(
    "NOT_SENT",
    "Any of the ``NOT_SENT`` groups, for code that doesn't know which client it uses.",
    {
        name: proof
        for group in (
            NOT_SENT_HTTPX,
            NOT_SENT_AIOHTTP,
            NOT_SENT_REQUESTS,
            NOT_SENT_SOCKET,
            NOT_SENT_SMTP,
            NOT_SENT_BOTOCORE,
            NOT_SENT_STRIPE,
        )
        for name, proof in cast("_Group", group).proofs.items()
    },
)


def _wraps_unsent(error: BaseException) -> bool:
    # Each layer may have retried. A client's outermost error decides, because only it shows redirects.
    for one in (error, *_causes(error)):
        if GROUPS in vars(one):
            return isinstance(one, WRAPS_NOT_SENT)
        if not is_first(one):
            return False
        if issubclass(type(one), NOT_SENT):
            return isinstance(one, NOT_SENT)
    return False


WRAPS_NOT_SENT: Final[type[Exception]] = _group(
    "WRAPS_NOT_SENT", "``NOT_SENT`` under the errors of an SDK.", {"builtins.Exception": _wraps_unsent}
)


def _first_write(error: BaseException) -> bool:
    if (answered := with_status(error)) is None:
        return False
    from effectlog.destinations.responses import read_answer  # noqa: PLC0415 - large, and few need it

    if GROUPS in vars(answered):
        return isinstance(answered, FIRST_WRITE)
    return not (read_answer(error).retries or answers_a_read(answered) or aiohttp_may_have_sent(answered))


FIRST_WRITE: Final[type[Exception]] = _group(
    "FIRST_WRITE", "A response to the first try of a write.", {"builtins.Exception": _first_write}
)
