"""The traced tasks: charge an order, mail its receipt, and ship it in a child run."""

import os
import sys
from datetime import timedelta

from opentelemetry import trace

from effectlog import Destination, current_log, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT

tracer = trace.get_tracer("shop")
SERVICES = Destination("services", key_field="Idempotency-Key", retention=timedelta(hours=24), settle=1)


def post(service: str, order: str) -> None:
    """Stand in for an instrumented HTTP client. Each service accepts an idempotency key."""
    with tracer.start_as_current_span(f"POST {service}", kind=trace.SpanKind.CLIENT) as span:
        span.set_attributes({"order": order, "idempotency_key": operation_id()})


@effect(key="charge", destination=SERVICES, in_doubt="resend", not_applied=NOT_SENT)
def charge(order: str, cents: int) -> str:
    post("payments", order)
    return f"paid {cents} for {order}"


@effect(key="receipt", destination=SERVICES, in_doubt="resend", not_applied=NOT_SENT)
def mail_receipt(order: str) -> None:
    post("mail", order)
    if "crash" in sys.argv:
        trace.get_tracer_provider().force_flush()  # A real crash also loses the last batch of spans.
        os._exit(9)


@effect(key="parcel", destination=SERVICES, in_doubt="resend", not_applied=NOT_SENT)
def order_parcel(order: str) -> None:
    post("parcels", order)


@durable_task(key="ship:{order}", retry="patient")
def ship(order: str) -> None:
    order_parcel(order)


@durable_task(key="order:{order}", retry="patient")
def fulfil(order: str, cents: int) -> str:
    with tracer.start_as_current_span("payment"):  # Your own spans nest in the attempt's.
        paid = charge(order, cents)
    mail_receipt(order)
    current_log().sync.enqueue(ship, order)
    return paid
