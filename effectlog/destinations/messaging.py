"""Contracts of mail, chat, text-message and queue services, as documented in November 2026.

Providers change their behaviour, so verify any value that you depend on. Many of these services ignore
idempotency keys, so a second request sends a second message. Their contracts set ``on_repeat="ignores"``, and
the effect must then declare its own in-doubt policy: hold, look up, or accept a duplicate.

A service that only stores your identifier is never treated as deduplicating by that identifier.
"""

from __future__ import annotations

from datetime import date, timedelta
from typing import Final

from effectlog.contract import Destination, Verdict
from effectlog.destinations.responses import by_code

_READ: Final = date(2026, 11, 1)
_FIVE_MINUTES: Final = timedelta(minutes=5)
_PUNCTUATED: Final = r"[A-Za-z0-9!\"#$%&'()*+,\-./:;<=>?@\[\\\]^_`{|}~]{1,128}"

RESEND: Final = Destination(
    "resend",
    key_field="Idempotency-Key",
    max_key_length=256,
    retention=timedelta(hours=24),
    on_repeat="replays",
    look_up="list the sent emails; there is no search by key",
    classify=by_code(
        (Verdict.IN_FLIGHT, 409, "concurrent_idempotent_requests"),
        (Verdict.KEY_MISUSED, 409, "invalid_idempotent_request"),
    ),
    source="https://resend.com/docs/dashboard/emails/idempotency-keys",
    checked_on=_READ,
)
"""Resend, ``POST /emails`` and ``/emails/batch``."""

SQS_FIFO: Final = Destination(
    "aws/sqs-fifo",
    key_field="MessageDeduplicationId",
    key_in="argument",
    max_key_length=128,
    key_pattern=_PUNCTUATED,
    retention=_FIVE_MINUTES,
    on_repeat="drops",
    source="https://docs.aws.amazon.com/AWSSimpleQueueService/latest/SQSDeveloperGuide/FIFO-queues-exactly-once-processing.html",
    checked_on=_READ,
)
"""Amazon SQS FIFO queues. A message with a repeated id is silently dropped, even if its body differs."""

SNS_FIFO: Final = SQS_FIFO.replace(
    name="aws/sns-fifo", source="https://docs.aws.amazon.com/sns/latest/dg/fifo-message-dedup.html"
)
"""Amazon SNS FIFO topics, which deduplicate in the same way as ``SQS_FIFO``."""

POSTMARK: Final = Destination(
    "postmark",
    on_repeat="ignores",
    settle=timedelta(minutes=1),
    look_up="GET /messages/outbound?metadata_<name>=…, for 45 days; put the operation id into Metadata",
    source="https://postmarkapp.com/developer",
    checked_on=_READ,
)
"""Postmark has no idempotency keys, but can search messages by metadata. The search lag is undocumented."""

SENDGRID: Final = Destination(
    "sendgrid/v3",
    on_repeat="ignores",
    settle=timedelta(minutes=10),
    look_up="Email Activity (a paid add-on) or the event webhook, by custom argument",
    source="https://github.com/twilio/sendgrid-oai",
    checked_on=_READ,
)
"""SendGrid's v3 mail API."""

MAILGUN: Final = Destination(
    "mailgun",
    on_repeat="ignores",
    settle=timedelta(minutes=10),
    look_up="logs by message id, recipient, subject, tag or time, for 1 to 30 days depending on the plan",
    source="https://documentation.mailgun.com",
    checked_on=_READ,
)
"""Mailgun. An email may be sent even if the response was a 5xx."""

# The SendEmail errors in botocore's service model. Each one means that SES did not accept the message.
_SES_REFUSALS: Final = (
    "TooManyRequestsException",
    "LimitExceededException",
    "AccountSuspendedException",
    "SendingPausedException",
    "MessageRejected",
    "MailFromDomainNotVerifiedException",
    "NotFoundException",
    "BadRequestException",
)

SES: Final = Destination(
    "aws/ses-v2",
    on_repeat="ignores",
    classify=by_code(*((Verdict.NOT_APPLIED, None, code) for code in _SES_REFUSALS)),
    source="https://docs.aws.amazon.com/ses/latest/dg/header-fields.html",
    checked_on=_READ,
)
"""Amazon SES v2, which has no idempotency key and no search by a custom identifier.

botocore retries automatically after a lost response, which sends a second email. To prevent that, create the
client with ``Config(retries={"total_max_attempts": 1})``.
"""

TWILIO: Final = Destination(
    "twilio/messages",
    on_repeat="ignores",
    look_up="list by recipient, sender and date; a match is not proof",
    source="https://github.com/twilio/twilio-oai",
    checked_on=_READ,
)
"""Twilio Messages, which accepts no idempotency key when creating a message."""

SLACK: Final = Destination(
    "slack/chat.postMessage",
    on_repeat="ignores",
    look_up="the channel's history, by message metadata",
    source="https://docs.slack.dev",
    checked_on=_READ,
)
"""Slack's ``chat.postMessage`` documents no idempotency key. ``chat.update`` is safe to repeat."""

SMTP: Final = Destination(
    "smtp",
    on_repeat="ignores",
    source="https://www.rfc-editor.org/rfc/rfc1047",
    checked_on=_READ,
)
"""Plain SMTP. If the server's response to the final dot is lost, the outcome is unknown.

Keep Message-ID and Date the same on a resend (``effectlog.clients.smtp``). The mailbox *may* then merge the
copies (RFC 7352), and the recipient can recognise them as duplicates.
"""
