"""A shop that takes orders through Stripe Checkout, and collects invoices from saved cards.

docs/guides/stripe.md shows how to run it. The endpoints have no login, so add yours.
"""

import logging
import os
import smtplib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from email.message import EmailMessage
from typing import Annotated
from urllib.parse import quote

import httpx
import stripe
from fastapi import FastAPI, HTTPException, Query, Request
from fastapi.responses import HTMLResponse, RedirectResponse

import effectlog
from effectlog import Destination, EffectFailed, EffectLog, IdempotencyConflict, durable_task, effect
from effectlog.blocking import sleep
from effectlog.clients.failures import NOT_SENT, REFUSED_SMTP
from effectlog.destinations import IDEMPOTENT, STRIPE

http, base = stripe.HTTPXClient(timeout=20, allow_sync_methods=True), {"api": os.environ["STRIPE_BASE"]}
client = stripe.StripeClient(os.environ["STRIPE_KEY"], base_addresses=base, http_client=http)
warehouse = httpx.Client(base_url=os.environ["WAREHOUSE_URL"], timeout=10)
WAREHOUSE = Destination("warehouse", key_field="Idempotency-Key", retention=24 * 3600)
WEBHOOK_SECRET, SMTP_PORT = os.environ["STRIPE_WEBHOOK_SECRET"], int(os.environ["SMTP_PORT"])
RETRY_SECONDS = float(os.environ.get("RETRY_SECONDS", str(3 * 24 * 3600)))
PRICE = {"currency": "eur", "unit_amount": 1999, "product_data": {"name": "Lamp"}}
TEXTS = {"Receipt": "Thank you.", "Notice": "We couldn't charge your card. Please update it."}
UNDELIVERABLE = (REFUSED_SMTP, smtplib.SMTPNotSupportedError)  # The latter is for a non-ASCII address.
TURNED_AWAY = (NOT_SENT, stripe.RateLimitError, stripe.AuthenticationError)
Address = Annotated[str, Query(pattern=r"^[\w.+'&=-]+@[\w.-]+$")]
log = EffectLog("shop.db")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with log, log.worker(drain=8):
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(stripe.StripeError)
async def stripe_has_failed(request: Request, error: Exception) -> HTMLResponse:
    logging.getLogger("shop").warning("Stripe has failed: %s", error)
    return HTMLResponse("We can't reach Stripe. If you have paid, your order goes ahead anyway.", 503)


async def state(task: str, key: str) -> str:
    try:
        record = await (await log.find_run(task, key)).record()
    except effectlog.RunNotFound as error:
        return "archived" if isinstance(error, effectlog.RunPurged) else "open"
    return str(record.result or record.state)


@effect(key="{kind}:{number}", in_doubt="resend", not_applied=NOT_SENT, final=UNDELIVERABLE)
def send_mail(kind: str, to: str, reference: str, number: int) -> None:
    message = EmailMessage()
    message["From"], message["To"] = "shop@example.com", to
    message["Subject"] = f"{kind} for {quote(reference)}"  # An id from a URL may have a line break.
    message.set_content(TEXTS[kind])
    with smtplib.SMTP("127.0.0.1", SMTP_PORT, timeout=60) as server:
        server.send_message(message, to_addrs=[to])  # Only a sole recipient's refusal raises.


def mail(kind: str, to: str, reference: str, number: int = 1) -> None:
    try:
        send_mail(kind, to, reference, number)
    except EffectFailed as error:  # A refused address must stop nothing. A used-up quota looks the same.
        logging.getLogger("shop").warning("%s for %r is given up: %s", kind, reference, error)


# The customer pays on Stripe's page.


@effect(key="ship", destination=WAREHOUSE, not_applied=NOT_SENT)
def ship(order: str) -> bool:
    headers = {"Idempotency-Key": effectlog.operation_id()}
    response = warehouse.post("/shipments", json={"order": order}, headers=headers)
    if response.status_code == httpx.codes.CONFLICT:  # Here, 409 never means "still processing".
        return False
    response.raise_for_status()
    return True


@durable_task(name="refund", key="{payment}", retry="patient")
@effect(key="refund", destination=STRIPE)
def refund(payment: str) -> None:
    try:
        client.v1.refunds.create({"payment_intent": payment})
    except stripe.InvalidRequestError as error:
        if error.code != "charge_already_refunded":  # Your staff may have been faster.
            raise


@durable_task(name="fulfil", key="{order}", retry="patient")
def fulfil(order: str, payment: str, email: str) -> str:
    if not ship(order):
        refund(payment)
        return "refunded"
    mail("Receipt", email, order)
    return "paid"


async def accept(session: stripe.checkout.Session) -> None:
    order, payment = getattr(session.metadata, "order", None), session.payment_intent
    if order and payment and session.payment_status == "paid":  # A debit is "unpaid" for days.
        try:
            await log.enqueue(fulfil, order, payment, session.customer_details.email)
        except IdempotencyConflict as conflict:
            if "payment" in conflict.parameters:  # Another tab has paid first.
                await log.enqueue(refund, payment)


@app.get("/orders/{order}/checkout")
async def cart(order: str) -> HTMLResponse:
    return HTMLResponse('<title>Shop</title><form method="post"><button>Buy a lamp</button></form>')


@app.post("/orders/{order}/checkout")
async def checkout(order: str, request: Request) -> RedirectResponse:
    if await state("fulfil", order) != "open":
        raise HTTPException(409, "This order has been paid.")
    session = await client.v1.checkout.sessions.create_async(
        {
            "mode": "payment",
            "line_items": [{"price_data": PRICE, "quantity": 1}],
            "metadata": {"order": order},
            "success_url": f"{request.base_url}return?session_id={{CHECKOUT_SESSION_ID}}",
        }
    )
    return RedirectResponse(session.url, 303)


@app.post("/stripe/webhook")
async def webhook(request: Request) -> None:
    body, signature = await request.body(), request.headers.get("Stripe-Signature", "")
    try:
        event = client.construct_event(body, signature, WEBHOOK_SECRET)
    except stripe.SignatureVerificationError, ValueError:
        raise HTTPException(400, "This event isn't signed by Stripe.") from None
    if event.type in ("checkout.session.completed", "checkout.session.async_payment_succeeded"):
        await accept(event.data.object)


@app.get("/return")
async def return_page(session_id: str) -> RedirectResponse:
    try:
        session = await client.v1.checkout.sessions.retrieve_async(session_id)
        order = session.metadata.order
    except stripe.InvalidRequestError, AttributeError:
        raise HTTPException(404, "This isn't a checkout of this shop.") from None
    await accept(session)
    return RedirectResponse(f"/orders/{quote(order)}", 303)


@app.get("/orders/{order}")
async def order_state(order: str) -> dict[str, str]:
    return {"state": await state("fulfil", order)}


# The server charges a saved card.


@effect(key="intent", in_doubt="resend", not_applied=TURNED_AWAY, final=stripe.InvalidRequestError)
def create_intent(invoice: str, customer: str, cents: int) -> str:
    # Without "confirm", a spare intent charges nothing.
    terms = {"amount": cents, "currency": "eur", "allowed_payment_method_types": ["card"]}
    payer = {"customer": customer, "metadata": {"invoice": invoice}}
    return client.v1.payment_intents.create(terms | payer).id


@effect(key="charge:{number}", destination=IDEMPOTENT)  # Stripe lets an intent succeed only once.
def charge(payment: str, number: int) -> bool:
    intent = client.v1.payment_intents.retrieve(payment, {"expand": ["customer"]})
    settings = getattr(intent.customer, "invoice_settings", None)  # A deleted customer has none.
    if intent.status == "requires_payment_method" and settings and (card := settings.default_payment_method):
        try:
            intent = client.v1.payment_intents.confirm(payment, {"payment_method": card, "off_session": True})
        except (stripe.CardError, stripe.InvalidRequestError) as error:  # A decline, 3-D Secure, or no card.
            if error.code == "payment_intent_unexpected_state":  # An earlier request has just paid.
                raise
            return False
    if intent.status == "processing":  # Neither paid nor failed, so the worker looks again.
        raise RuntimeError(f"{payment} is still processing")
    return intent.status == "succeeded"


@durable_task(name="collect", key="{invoice}", retry="patient")
def collect(invoice: str, customer: str, cents: int, email: str) -> str:
    payment = create_intent(invoice, customer, cents)
    for number in (1, 2, 3):
        if number > 1:
            sleep(f"wait:{number}", RETRY_SECONDS)
        if charge(payment, number):
            mail("Receipt", email, invoice)
            return "paid"
        mail("Notice", email, invoice, number)
    return "unpaid"


@app.post("/invoices/{invoice}", status_code=202)
async def bill(invoice: str, customer: str, cents: int, email: Address) -> None:
    try:
        await log.enqueue(collect, invoice, customer, cents, email)
    except IdempotencyConflict:
        raise HTTPException(409, "This invoice has another customer, amount or address.") from None


@app.get("/invoices/{invoice}")
async def invoice_state(invoice: str) -> dict[str, str]:
    return {"state": await state("collect", invoice)}
