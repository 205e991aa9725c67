"""Group client exceptions for ``not_applied=`` and ``final=`` without importing any client.

::

    @effect(key="charge:{order}", not_applied=(NOT_SENT_HTTPX,))

``isinstance(error, NOT_SENT_HTTPX)`` is true if the exception proves that the request never reached the
destination. A group matches the package and class names of the exception and its base classes, so it needs no
import. A group can't be raised or subclassed.

The exception's class is not enough: a client may fail to connect while following a redirect, or while
retrying after a lost response. Groups detect both cases from the traceback or an SDK's retry header, as well
as a retry in an ``except`` block. They can't detect your own retry loop, so leave retries to effectlog, which
counts them.

No ``NOT_SENT`` group matches a failure that can occur after the first byte was sent, such as a read timeout,
a connection reset, a malformed response or an SMTP disconnect after the login.

An effect that declares ``NOT_SENT`` itself also takes a provider's refusal of its message as not applied. See
"Refused messages" in ``docs/reference/providers.md``.
"""

from effectlog._core.client_errors.failures import (
    CARD_DECLINED_STRIPE,
    NOT_SENT,
    NOT_SENT_AIOHTTP,
    NOT_SENT_BOTOCORE,
    NOT_SENT_HTTPX,
    NOT_SENT_REQUESTS,
    NOT_SENT_SMTP,
    NOT_SENT_SOCKET,
    NOT_SENT_STRIPE,
    REFUSED_SMTP,
)
from effectlog._core.client_errors.http_status import http_status

__all__ = [
    "CARD_DECLINED_STRIPE",
    "NOT_SENT",
    "NOT_SENT_AIOHTTP",
    "NOT_SENT_BOTOCORE",
    "NOT_SENT_HTTPX",
    "NOT_SENT_REQUESTS",
    "NOT_SENT_SMTP",
    "NOT_SENT_SOCKET",
    "NOT_SENT_STRIPE",
    "REFUSED_SMTP",
    "http_status",
]
