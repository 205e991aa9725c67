"""Built-in contracts that describe how well-known services handle repeated requests.

A provider's contract is a frozen ``Destination`` with its source and the date it was checked. ``ALL`` lists
them, ``by_name("stripe/v1")`` finds one, and ``STRIPE.replace(account="live/eu")`` returns a modified copy.
"""

from effectlog._base.contract import FOREVER, Destination, Verdict
from effectlog._compat.earlier_paths import keep_as_attributes
from effectlog.destinations.catalogue import (
    ADYEN,
    ALL,
    BRAINTREE,
    CHECKOUT_COM,
    GOCARDLESS,
    IDEMPOTENT,
    MAILGUN,
    MOLLIE,
    PAYPAL_ORDERS,
    PAYPAL_PAYMENTS,
    PAYPAL_PAYOUTS,
    PLAID_TRANSFER,
    POSTMARK,
    RAZORPAY_PAYOUTS,
    RESEND,
    SENDGRID,
    SES,
    SHOPIFY,
    SLACK,
    SMTP,
    SNS_FIFO,
    SQS_FIFO,
    SQUARE,
    STRIPE,
    STRIPE_V2,
    TWILIO,
    WISE,
    by_name,
)
from effectlog.destinations.responses import Answer, ByCode, Rule, by_code, read_answer

__all__ = [
    "ADYEN",
    "ALL",
    "BRAINTREE",
    "CHECKOUT_COM",
    "FOREVER",
    "GOCARDLESS",
    "IDEMPOTENT",
    "MAILGUN",
    "MOLLIE",
    "PAYPAL_ORDERS",
    "PAYPAL_PAYMENTS",
    "PAYPAL_PAYOUTS",
    "PLAID_TRANSFER",
    "POSTMARK",
    "RAZORPAY_PAYOUTS",
    "RESEND",
    "SENDGRID",
    "SES",
    "SHOPIFY",
    "SLACK",
    "SMTP",
    "SNS_FIFO",
    "SQS_FIFO",
    "SQUARE",
    "STRIPE",
    "STRIPE_V2",
    "TWILIO",
    "WISE",
    "Answer",
    "ByCode",
    "Destination",
    "Rule",
    "Verdict",
    "by_code",
    "by_name",
    "read_answer",
]


keep_as_attributes(__name__)
