"""The built-in contracts of payment and messaging providers, as documented in November 2026.

Providers change their behaviour, so each contract records its source and the date it was checked. Verify any
value that you depend on, and override it with ``replace`` if your account differs. ``retention=None`` means
the provider does not say how long it keeps keys; effectlog then resends automatically for only one hour. The
contracts make no unsafe guesses. Undocumented values are left unknown, and undocumented errors have no
classification rule. A code that can only mean "in flight" or "key misused" counts with any status.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, timedelta
from typing import Any, Final

from effectlog._base.contract import FOREVER, Destination, Idempotent, Verdict, means_one
from effectlog.destinations.responses import by_code, read_answer
from effectlog.errors import ConfigurationError

# --- Payments -----------------------------------------------------------------------------------------------

_PAYMENTS_READ: Final = date(2026, 11, 1)
_UUID: Final = "[0-9a-fA-F]{8}-([0-9a-fA-F]{4}-){3}[0-9a-fA-F]{12}"


def _about_the_account(error: BaseException) -> bool:
    """Whether Stripe's 429 reports an account-wide rate limit rather than a lock on a single object."""
    return "lock_timeout" not in read_answer(error).codes


_STRIPE_RULES: Final = (
    (Verdict.IN_FLIGHT, None, "idempotency_key_in_use"),  # first, because its type may be the next code
    (Verdict.KEY_MISUSED, 400, "idempotency_error"),
    (Verdict.KEY_MISUSED, 404, "idempotency_error"),  # as Stripe's SDK reads it
    (Verdict.NOT_APPLIED, 401, None),  # refused before execution, as were the client's earlier tries
)

STRIPE: Final = Destination(
    "stripe/v1",
    key_field="Idempotency-Key",
    max_key_length=255,
    retention=timedelta(hours=24),
    failure_rule="replayed",  # Stripe also replays a stored 500, and says to treat its outcome as unknown
    on_repeat="replays",
    look_up="list endpoints are up to date; Search by metadata lags, so it needs settle= of a few minutes",
    classify=by_code(*_STRIPE_RULES),
    concerns_all=_about_the_account,
    source="https://docs.stripe.com/api/idempotent_requests",
    checked_on=_PAYMENTS_READ,
)
"""Stripe's v1 API, ``POST`` only. Keys are scoped to an account and mode, so name both in ``account``."""

STRIPE_V2: Final = STRIPE.replace(
    name="stripe/v2",
    retention=timedelta(days=30),
    failure_rule="forgotten",  # a resend continues failed or partial work, without repeating finished work
    classify=by_code(*_STRIPE_RULES, (Verdict.KEY_MISUSED, None, "idempotency_error")),  # documented as 409
    source="https://docs.stripe.com/api-v2-overview",
)
"""Stripe's v2 API, ``POST`` and ``DELETE``."""

ADYEN: Final = Destination(
    "adyen",
    key_field="Idempotency-Key",
    max_key_length=64,
    retention=timedelta(days=7),
    on_repeat="replays",
    look_up="webhooks and reports, by merchant reference",
    classify=by_code((Verdict.IN_FLIGHT, None, "704")),
    source="https://docs.adyen.com/development-resources/api-idempotency",
    checked_on=_PAYMENTS_READ,
)
"""Adyen. Idempotency keys are not shared between regions, so include the region in ``account``."""

PAYPAL_ORDERS: Final = Destination(
    "paypal/orders-v2",
    key_field="PayPal-Request-Id",
    max_key_length=108,
    retention=timedelta(hours=6),
    failure_rule="forgotten",  # a request may be resent after a 5xx
    on_repeat="returns_current",
    look_up="by the order's PayPal id only; a resend within the retention period serves as a look-up",
    source="https://developer.paypal.com/api/rest/reference/idempotency/",
    checked_on=_PAYMENTS_READ,
)
"""PayPal orders v2. On request, PayPal can extend the key retention to 72 hours."""

PAYPAL_PAYMENTS: Final = PAYPAL_ORDERS.replace(
    name="paypal/payments-v2",
    max_key_length=None,
    retention=timedelta(days=45),
    look_up="by the payment's PayPal id only; a resend within the retention period serves as a look-up",
    classify=by_code((Verdict.IN_FLIGHT, None, "PREVIOUS_REQUEST_IN_PROGRESS")),
)
"""PayPal payments v2: captures, refunds, authorizations."""

PAYPAL_PAYOUTS: Final = PAYPAL_ORDERS.replace(
    name="paypal/payouts",
    max_key_length=1000,
    retention=timedelta(days=30),
    look_up="by the batch's PayPal id; sender_batch_id is unique for 30 days as well",
)
"""PayPal payouts. Also send the operation id as ``sender_batch_id``, so that PayPal refuses a duplicate."""

SQUARE: Final = Destination(
    "square/payments",
    key_field="idempotency_key",
    key_in="body",
    max_key_length=45,
    retention=None,
    on_repeat="replays",
    look_up="payment webhooks; an unknown payment can be cancelled by its key",
    classify=by_code((Verdict.KEY_MISUSED, None, "IDEMPOTENCY_KEY_REUSED")),
    source="https://developer.squareup.com/docs/working-with-apis/idempotency",
    checked_on=_PAYMENTS_READ,
)
"""Square payments. Square does not say how long it keeps keys, so set ``retention`` yourself.

Square's cancel-by-key call succeeds even if no payment was made, so it safely abandons a payment in doubt.
"""

BRAINTREE: Final = Destination(
    "braintree/graphql",
    key_field="apiRequestKey",
    key_in="body",
    retention=timedelta(days=30),
    failure_rule="new_key",
    on_repeat="returns_current",
    look_up="search by orderId",
    classify=by_code(
        (Verdict.IN_FLIGHT, None, "915233"),
        (Verdict.KEY_MISUSED, None, "915232"),
        (Verdict.NOT_APPLIED, None, "915234"),
    ),
    source="https://developer.paypal.com/braintree/graphql/integration_guides/idempotency",
    checked_on=_PAYMENTS_READ,
)
"""Braintree's GraphQL API. Error codes come with status 200, in ``extensions.legacyCode``."""

MOLLIE: Final = Destination(
    "mollie",
    key_field="Idempotency-Key",
    retention=timedelta(hours=1),
    on_repeat="replays",
    look_up="the list endpoints",
    source="https://docs.mollie.com/reference/api-idempotency",
    checked_on=_PAYMENTS_READ,
)
"""Mollie. It answers 409 to a simultaneous request, but also to a duplicate refund, so 409 has no rule."""

CHECKOUT_COM: Final = Destination(
    "checkout.com/payments",
    key_field="Cko-Idempotency-Key",
    retention=timedelta(hours=24),
    failure_rule="forgotten",  # only 2xx responses are stored, so resending a declined payment retries it
    after_5xx="unknown",  # a resend after a 5xx is also executed, though the first request may have paid
    on_repeat="replays",
    in_flight_wait=timedelta(seconds=30),
    look_up="GET /payments?reference=…",
    # The documentation uses status 409 only for simultaneous requests, and gives no error code.
    classify=by_code((Verdict.IN_FLIGHT, 409, None)),
    source="https://www.checkout.com/docs/payments/manage-payments/retry-a-payment",
    checked_on=_PAYMENTS_READ,
)
"""Checkout.com, on the endpoints its documentation lists as idempotent."""


def _named(field: str) -> Callable[[BaseException], Any]:
    return lambda error: read_answer(error).find(field)


GOCARDLESS: Final = Destination(
    "gocardless",
    key_field="Idempotency-Key",
    retention=None,
    on_repeat="rejects",
    classify=by_code((Verdict.APPLIED, 409, "idempotent_creation_conflict")),
    existing=_named("conflicting_resource_id"),
    source="https://developer.gocardless.com/api-reference",
    checked_on=_PAYMENTS_READ,
)
"""GoCardless, ``POST`` requests that create. A repeat fails with an error naming the existing resource."""

RAZORPAY_PAYOUTS: Final = Destination(
    "razorpay/payouts",
    key_field="X-Payout-Idempotency",
    max_key_length=36,
    key_pattern="[A-Za-z0-9_ -]{4,36}",
    retention=None,
    failure_rule="new_key",  # use a new key only after a payout *failed*, never while it is processing
    on_repeat="replays",
    look_up="payout webhooks",
    source="https://razorpay.com/docs/api/x/payout-idempotency/",
    checked_on=_PAYMENTS_READ,
)
"""RazorpayX payouts. The idempotency key is mandatory."""

WISE: Final = Destination(
    "wise/transfers",
    key_field="customerTransactionId",
    key_in="body",
    key_pattern=_UUID,
    retention=None,
    on_repeat="returns_current",
    source="https://docs.wise.com",
    checked_on=_PAYMENTS_READ,
)
"""Wise transfers. A quote is good for one transfer, so use the same quote on a resend."""

PLAID_TRANSFER: Final = Destination(
    "plaid/transfer-authorization",
    key_field="idempotency_key",
    key_in="body",
    max_key_length=50,
    retention=timedelta(hours=48),
    on_repeat="returns_current",
    in_flight_wait=timedelta(seconds=60),
    look_up="get the transfer by authorization_id",
    source="https://github.com/plaid/plaid-openapi",
    checked_on=_PAYMENTS_READ,
)
"""Plaid transfers. The key is sent with the authorization, which can create at most one transfer.

The 48-hour key retention does not apply to an authorization that is waiting for user action.
"""

SHOPIFY: Final = Destination(
    "shopify/admin-graphql",
    key_field="@idempotent(key:)",
    key_in="directive",
    key_pattern=_UUID,
    retention=timedelta(hours=24),
    on_repeat="returns_current",
    look_up="query the object",
    classify=by_code(
        (Verdict.IN_FLIGHT, None, "IDEMPOTENCY_CONCURRENT_REQUEST"),
        (Verdict.KEY_MISUSED, None, "IDEMPOTENCY_KEY_PARAMETER_MISMATCH"),
    ),
    source="https://shopify.dev/docs/api/usage/idempotent-requests",
    checked_on=_PAYMENTS_READ,
)
"""Shopify's Admin GraphQL API. Keep input fields in the same order on a resend: Shopify compares the order.
"""

# --- Mail, chat, texts and queues ---------------------------------------------------------------------------
# Many of these services ignore idempotency keys, so a second request sends a second message. Their contracts
# set ``on_repeat="ignores"``, and the effect must then declare its own in-doubt policy: hold, look up, or
# accept a duplicate. A service that only stores your identifier is never treated as deduplicating by that
# identifier.

_MESSAGING_READ: Final = date(2026, 11, 1)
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
        (Verdict.IN_FLIGHT, None, "concurrent_idempotent_requests"),
        (Verdict.KEY_MISUSED, None, "invalid_idempotent_request"),
    ),
    source="https://resend.com/docs/dashboard/emails/idempotency-keys",
    checked_on=_MESSAGING_READ,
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
    checked_on=_MESSAGING_READ,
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
    checked_on=_MESSAGING_READ,
)
"""Postmark has no idempotency keys, but can search messages by metadata. The search lag is undocumented."""

SENDGRID: Final = Destination(
    "sendgrid/v3",
    on_repeat="ignores",
    settle=timedelta(minutes=10),
    look_up="Email Activity (a paid add-on) or the event webhook, by custom argument",
    source="https://github.com/twilio/sendgrid-oai",
    checked_on=_MESSAGING_READ,
)
"""SendGrid's v3 mail API."""

MAILGUN: Final = Destination(
    "mailgun",
    on_repeat="ignores",
    settle=timedelta(minutes=10),
    look_up="logs by message id, recipient, subject, tag or time, for 1 to 30 days depending on the plan",
    source="https://documentation.mailgun.com",
    checked_on=_MESSAGING_READ,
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
    checked_on=_MESSAGING_READ,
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
    checked_on=_MESSAGING_READ,
)
"""Twilio Messages, which accepts no idempotency key when creating a message."""

SLACK: Final = Destination(
    "slack/chat.postMessage",
    on_repeat="ignores",
    look_up="the channel's history, by message metadata",
    source="https://docs.slack.dev",
    checked_on=_MESSAGING_READ,
)
"""Slack's ``chat.postMessage`` documents no idempotency key. ``chat.update`` is safe to repeat."""

SMTP: Final = Destination(
    "smtp", on_repeat="ignores", source="https://www.rfc-editor.org/rfc/rfc1047", checked_on=_MESSAGING_READ
)
"""Plain SMTP. If the server's response to the final dot is lost, the outcome is unknown.

Keep Message-ID and Date the same on a resend (``effectlog.clients.smtp``). The mailbox *may* then merge the
copies (RFC 7352), and the recipient can recognise them as duplicates.
"""

# --- Finding a contract -------------------------------------------------------------------------------------

ALL: Final[tuple[Destination, ...]] = tuple(
    value for value in list(globals().values()) if isinstance(value, Destination)
)
"""The built-in contract of every provider."""

IDEMPOTENT: Final[Destination] = Idempotent(
    "idempotent",
    retention=FOREVER,
    failure_rule="forgotten",
    on_repeat="returns_current",
    concerns_all=means_one,  # Unrelated providers share this name, so one's Retry-After must not pause all.
)
"""For an effect that does no more when it is repeated, such as a PUT or a read. It needs no key.

effectlog can't check that claim, and resends the effect at any time. So a PUT can overwrite a newer value.
To avoid that, read the current value inside the effect, in a task with ``concurrency_key=`` and no ``key=``.

For a provider's rate limit or pause, give the contract a name of its own:
``IDEMPOTENT.replace(name="crm", rate=Rate(10, per=1))``.
"""

_BY_NAME: Final = {contract.name: contract for contract in (*ALL, IDEMPOTENT)}


def by_name(name: str) -> Destination:
    """Return the built-in contract with this name, as in ``by_name("stripe/v1")``.

    Raises ConfigurationError, listing all valid names, if no contract has this name.
    """
    if name not in _BY_NAME:
        raise ConfigurationError(
            f"There is no built-in destination {name!r}. Choose from: {', '.join(sorted(_BY_NAME))}. For "
            "any other system, define a contract with Destination(name, …).",
            destination=name,
        )
    return _BY_NAME[name]
