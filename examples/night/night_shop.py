"""The shop that is open at night: an order is charged, then its receipt is mailed."""

import os
from pathlib import Path

import httpx
from opentelemetry import trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

from effectlog import Destination, Retry, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT_HTTPX


def trace_to(file: Path) -> None:
    """What an application does to see its traces; here they go to a file, one span a line."""
    provider = TracerProvider(resource=Resource.create({"service.name": "shop"}))
    lines = ConsoleSpanExporter(out=file.open("a"), formatter=lambda span: span.to_json(indent=None) + "\n")
    provider.add_span_processor(BatchSpanProcessor(lines, schedule_delay_millis=100))
    if os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT"):  # Such as a Jaeger of your own.
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter  # noqa: PLC0415

        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)


if spans := os.environ.get("SHOP_SPANS"):
    trace_to(Path(spans))

http = httpx.Client(timeout=10)


def ask(service: str, order: str, **body: object) -> str:
    said = http.post(os.environ[service], json={"operation": order, "reference": operation_id(), **body})
    said.raise_for_status()
    return str(said.json()["id"])


# After three orders without an answer, the others wait until the bank is back.
BANK = Destination("bank", on_repeat="ignores", pause_after=3)


# The bank knows no keys, so a payment in doubt waits for a person. A receipt may come twice.
@effect(key="charge:{order}", destination=BANK, in_doubt="hold", not_applied=(NOT_SENT_HTTPX,))
def charge(order: str, cents: int) -> str:
    return ask("BANK", order, cents=cents)


@effect(key="receipt:{order}", not_applied=(NOT_SENT_HTTPX,))
def mail_receipt(order: str, payment: str) -> str:
    return ask("MAIL", order, payment=payment)


@durable_task(retry=Retry(max_attempts=10, delay=0.2))
def fulfil(order: str, cents: int) -> str:
    payment = charge(order, cents)
    mail_receipt(order, payment)
    return payment
