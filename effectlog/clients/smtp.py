"""Give an email that an effect sends a stable ``Message-ID`` and ``Date``.

SMTP has no idempotency key, so a resent email is delivered twice. A mailbox may merge copies that share both
headers (RFC 7352), but is not required to.

Invariant: both headers are the same on every attempt, and existing headers are never overwritten. Two
different emails from one effect never share a generated ``Message-ID``.
"""

from __future__ import annotations

import hashlib
import re
from datetime import UTC, datetime
from email.message import Message
from email.utils import format_datetime, parseaddr
from functools import cache
from typing import TYPE_CHECKING, Final, TypeVar

from effectlog._core.clients.one_request import check_stamped
from effectlog._core.context import current_request, derived_key, derived_keys
from effectlog._core.decorators.effect import effect
from effectlog.clients.failures import NOT_SENT_SMTP, REFUSED_SMTP
from effectlog.destinations import SMTP

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_NO_DOMAIN: Final = "effectlog.invalid"  # RFC 2606 reserves .invalid, so this is never a real host.
_STAMPED: Final = ("message-id:", "date:")
_BOUNDARY: Final = re.compile(r';\s*boundary="?[^";]*"?')

AnyMessage = TypeVar("AnyMessage", bound="Message")


def stamp(message: AnyMessage, *, domain: str | None = None) -> AnyMessage:
    """Set the message's ``Message-ID`` and ``Date`` from the current effect, and return the message.

    The id is ``<operation id@domain>``, where ``domain`` defaults to the sender's. The date is the time of
    the effect's first request, or the current time outside an attempt. Outside an effect, nothing is set.

    Raises EffectConflict if the same effect call stamps a second email with different content or recipients,
    because a mailbox would treat it as a duplicate.
    """
    request = current_request()
    if request is None:
        return message
    if "Message-ID" not in message:
        message["Message-ID"] = f"<{request.operation_id}@{domain or _sender_domain(message)}>"
    if "Date" not in message:
        message["Date"] = format_datetime(request.first_request_at or datetime.now(UTC))
    if str(message["Message-ID"]).strip("<> ").partition("@")[0] == request.operation_id:
        check_stamped(request, f"a mail to {message.get('To')}", _content_of(message))
    return message


def _send_as_effect(
    send: Callable[[dict[str, str]], int],
    sender: str,
    identity: list[str],
    headers: Mapping[str, str],
    *,
    in_doubt: str,
    silently: bool,
    checks_first: bool,
) -> int:
    """Send one email of a mail library as an effect of the current attempt. Return 1 if it was accepted.

    ``identity`` holds the subject and the recipients, from which the key is derived, unless the header
    ``X-Effect-Key`` names the email. ``send`` gets the headers, with a stable ``Message-ID`` and ``Date``.
    ``silently`` turns an error into the result 0; a doubt is recorded nevertheless. ``checks_first`` says
    that the library raises ValueError only before it sends, as for an invalid address.
    """
    own = {name.lower(): value for name, value in headers.items()}
    key = str(own["x-effect-key"]) if "x-effect-key" in own else derived_key(identity)

    def stamped() -> int:
        message = Message()
        message["From"] = parseaddr(sender)[1].encode("ascii", "ignore").decode()
        both = [*stamp(message).items()[1:], *headers.items()]
        unique = {name.lower(): (name, value) for name, value in both if name.lower() != "x-effect-key"}
        return send(dict(unique.values()))

    try:
        return 0 if _mail_effect(in_doubt, checks_first)(key, stamped) == 0 else 1
    except Exception:
        derived_keys().discard(key)
        if silently:
            return 0
        raise


@cache
def _mail_effect(in_doubt: str, checks_first: bool) -> Callable[[str, Callable[[], int]], int | None]:
    @effect(
        key="mail:{key}",
        name="effectlog.mail",
        destination=SMTP,
        in_doubt=in_doubt,
        not_applied=(NOT_SENT_SMTP, ValueError) if checks_first else NOT_SENT_SMTP,
        final=REFUSED_SMTP,
        ignore="send",
    )
    def mail(key: str, send: Callable[[], int]) -> int | None:  # noqa: ARG001 - the key's template reads it
        return send()  # None is for an operator, who may resolve a doubt without a count.

    return mail


def _content_of(message: Message) -> bytes:
    """Hash the email's headers and content, excluding ``Message-ID`` and ``Date``."""
    content = hashlib.sha256()
    for part in message.walk():
        # Ignore the MIME boundary, which is generated randomly when the email is serialized.
        headers = [f"{name}: {_BOUNDARY.sub('', str(value))}" for name, value in part.items()]
        lines = [line for line in headers if not line.lower().startswith(_STAMPED)]
        payload = "" if part.is_multipart() else str(part.get_payload())
        content.update("\n".join([*lines, "", payload, ""]).encode(errors="surrogatepass"))
    return content.digest()


def _sender_domain(message: Message) -> str:
    return parseaddr(str(message.get("From", "")))[1].partition("@")[2] or _NO_DOMAIN
