"""Play the part of Stripe's API that the manual uses, with its Checkout page and its events.

It applies those of Stripe's rules that payment code is likely to break, and prints each payment and refund.
A rule names its source, or says that it is inferred. A source is a page below docs.stripe.com, or a docstring
of Stripe's Python SDK 17.2. Nothing has run against Stripe itself, and the messages are ours. The stand-in
also refuses a valid parameter that isn't listed here, and doesn't check every nested one.
"""

import hashlib
import hmac
import html
import json
import re
import threading
import time
from contextlib import closing, suppress
from copy import deepcopy
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Form = dict[str, str]
Object = dict[str, Any]

CARDS = {
    "pm_card_visa": None,
    "pm_card_chargeDeclined": None,
    "pm_card_authenticationRequired": None,
    "pm_ann": "cus_ann",
    "pm_ann_expired": "cus_ann",
    "pm_bob": "cus_bob",
    "pm_eve": "cus_eve",
    "pm_kim": "cus_kim",
    "pm_sepa_debit": "cus_ann",
}
"""Stripe's test cards, and the payment methods that are saved for a customer."""
TROUBLES = {
    "pm_card_chargeDeclined": "declined",
    "pm_ann_expired": "declined",
    "pm_bob": "declined once",
    "pm_card_authenticationRequired": "3-D Secure",
    "pm_eve": "3-D Secure",
}
DEFAULT_CARDS = {
    "cus_ann": "pm_ann",
    "cus_bob": "pm_bob",
    "cus_eve": "pm_eve",
    "cus_joe": None,
    "cus_kim": None,
}
"""Saving a card doesn't make it the default: Joe has no card, and Kim has one."""

CONFIRMING = {"payment_method", "off_session", "return_url", "error_on_requires_action"}
CHOOSING = {"automatic_payment_methods", "allowed_payment_method_types", "payment_method_types"}
CREATING = {"amount", "currency", "customer", "metadata", "confirm"}
ROUTES = {
    r"POST /v1/payment_intents": ("create_intent", CREATING | CHOOSING | CONFIRMING),
    r"GET /v1/payment_intents/([^/]+)": ("read_intent", {"expand"}),
    r"POST /v1/payment_intents/([^/]+)/confirm": ("confirm_intent", CONFIRMING),
    r"POST /v1/customers/([^/]+)": ("update_customer", {"invoice_settings"}),
    r"POST /v1/refunds": ("create_refund", {"payment_intent"}),
    r"POST /v1/checkout/sessions": ("create_session", {"mode", "line_items", "metadata", "success_url"}),
    r"GET /v1/checkout/sessions/([^/]+)": ("read_session", set()),
}
"""The method that answers each request, and the parameters that it knows."""
VERSION = "2026-12-16"
"""The API version of a request that names none."""
AMOUNTS = range(50, 10**8)


class Refusal(Exception):
    """An error that Stripe answers with. It is stored under the key only once execution has begun."""

    def __init__(self, message: str, status: int = 400, *, executed: bool = False, **fields: Any) -> None:
        super().__init__(message)
        self.status, self.executed = status, executed
        self.body = {"error": {"type": "invalid_request_error", "message": message, **fields}}


def names(form: Form) -> set[str]:
    return {name.partition("[")[0] for name in form}


def inside(form: Form, name: str) -> Form:
    """Return the entries of a list or hash, which arrive as ``name[entry]``."""
    return {key[len(name) + 1 : -1]: value for key, value in form.items() if key.startswith(f"{name}[")}


def is_on(form: Form, name: str) -> bool:
    return form.get(name, "false").lower() != "false"


def require(form: Form, *needed: str) -> None:
    for name in needed:
        if not form.get(name):
            raise Refusal(f"{name} is missing", code="parameter_missing", param=name)


def check_price(cents: str, currency: str) -> int:
    # currencies has the codes and the minimum for euros. The SDK's PaymentIntentCreateParams has the maximum.
    if not re.fullmatch("[A-Za-z]{3}", currency):
        raise Refusal(f"there is no currency {currency!r}", param="currency")
    if not cents.isdecimal() or int(cents) not in AMOUNTS:
        raise Refusal("an amount must be 50 whole cents or more, with at most eight digits", param="amount")
    return int(cents)


def check_parameters(form: Form, known: set[str], version: str) -> None:
    # changelog/dahlia/2026-07-29/allowed-payment-method-types-parameter
    if version < "2026-07-29":
        known = known - {"allowed_payment_method_types"}
    if unknown := names(form) - known:  # error-codes
        raise Refusal(f"{min(unknown)} is unknown", code="parameter_unknown", param=min(unknown))
    if "allowed_payment_method_types" in names(form) and len(names(form) & CHOOSING) > 1:
        raise Refusal("allowed_payment_method_types excludes other ways to choose the payment methods")
    # In changelog/endive/2026-09-30:
    # removes-the-payment-method-types-parameter-from-payment-intents-and-setup-intents
    if version >= "2026-09-30" and "payment_method_types" in names(form):
        raise Refusal("payment_method_types is gone", code="payment_method_types_no_longer_supported")


class Stripe(ThreadingHTTPServer):
    """One account, on 127.0.0.1. Port 0 chooses a free one."""

    def __init__(self, port: int = 0) -> None:
        self.lock = threading.Condition()  # A port that is taken closes the server, which needs this.
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.troubles, self.default_cards = dict(TROUBLES), dict(DEFAULT_CARDS)
        self.objects: dict[str, Object] = {}
        self.answers: dict[str, tuple[tuple[str, Form], int, Object]] = {}
        """The first request under each idempotency key, and its answer."""
        self.charged: list[str] = []
        self.refunded: list[str] = []
        self.events: list[Object] = []
        """Those that are yet to be delivered."""
        self.is_open = True

    def server_close(self) -> None:
        with self.lock:
            self.is_open = False
            self.lock.notify_all()
        super().server_close()

    def answer(self, request: str, form: Form, key: str | None, version: str) -> tuple[int, Object, bool]:
        """Return the status, the body, and whether they are a repeat."""
        # api/idempotent_requests and error-low-level: a key repeats its first answer, even an error.
        if key in self.answers:
            first, status, body = self.answers[key]
            if first != (request, form):
                return 400, Refusal("this key had other parameters", type="idempotency_error").body, False
            print("stripe: repeats its answer")
            return status, body, True
        try:
            status, body, executed = 200, deepcopy(self.execute(request, form, version)), True
        except Refusal as refusal:
            print("stripe:", refusal)
            status, body, executed = refusal.status, refusal.body, refusal.executed
        if key and executed:  # A request that fails its validation isn't stored.
            self.answers[key] = (request, form), status, body
        return status, body, False

    def execute(self, request: str, form: Form, version: str) -> Object:
        for pattern, (method, known) in ROUTES.items():
            if match := re.fullmatch(pattern, request):
                check_parameters(form, known, version)
                found: Object = getattr(self, method)(form, *match.groups())
                return found
        raise Refusal(f"{request!r} is unknown", 404)

    def new(self, prefix: str, kind: str, **fields: Any) -> Object:
        name = f"{prefix}_{1 + sum(one['object'] == kind for one in self.objects.values())}"
        self.objects[name] = {"id": name, "object": kind, **fields}
        return self.objects[name]

    def find(self, name: str, kind: str, status: int = 404) -> Object:
        if self.objects.get(name, {}).get("object") != kind:
            raise Refusal(f"there is no {kind} {name!r}", status, code="resource_missing")
        return self.objects[name]

    # Payments.

    def create_intent(self, form: Form) -> Object:
        require(form, "amount", "currency")
        amount = check_price(form["amount"], form["currency"])
        # error-codes has resource_missing, here and for a card.
        if (customer := form.get("customer")) and customer not in self.default_cards:
            raise Refusal(f"there is no customer {customer!r}", code="resource_missing", param="customer")
        # The SDK's PaymentIntentCreateParams, for each of these parameters.
        if not is_on(form, "confirm") and (early := names(form) & CONFIRMING - {"payment_method"}):
            raise Refusal(f"{min(early)} needs confirm=true", param=min(early))
        # changelog/2023-08-16/automatic-payment-methods: they are the default. That a list of allowed types
        # turns them off is inferred, because the two parameters exclude each other.
        types = inside(form, "allowed_payment_method_types") or inside(form, "payment_method_types")
        automatic = {"enabled": "true", "allow_redirects": "always"} | inside(
            form, "automatic_payment_methods"
        )
        is_automatic = not types and is_on(automatic, "enabled")
        fields = {
            "amount": amount,
            "currency": form["currency"],
            "customer": customer,
            "metadata": inside(form, "metadata"),
            "automatic_payment_methods": automatic if is_automatic else None,
            "payment_method_types": [*types.values()] or ["card", "sepa_debit"],
            "payment_method": form.get("payment_method"),
            "status": "requires_confirmation" if form.get("payment_method") else "requires_payment_method",
        }
        self.check_card(fields, form)
        if is_on(form, "confirm"):
            self.check_confirmation(fields, form)
        intent = self.new("pi", "payment_intent", **fields)
        return self.charge(intent, form) if is_on(form, "confirm") else intent

    def read_intent(self, form: Form, name: str) -> Object:
        intent = self.find(name, "payment_intent")
        if "customer" not in inside(form, "expand").values() or not (customer := intent["customer"]):
            return intent
        expanded: Object = {"id": customer, "object": "customer"}
        if customer not in self.default_cards:  # The fixture deleted_customer of stripe/openapi.
            return intent | {"customer": expanded | {"deleted": True}}
        settings = {"default_payment_method": self.default_cards[customer]}
        return intent | {"customer": expanded | {"invoice_settings": settings}}

    def update_customer(self, form: Form, name: str) -> Object:
        if name not in self.default_cards:
            raise Refusal(f"there is no customer {name!r}", 404, code="resource_missing")
        # The SDK's CustomerUpdateParams: the payment method must be attached to the customer.
        card = inside(form, "invoice_settings").get("default_payment_method", "")
        if CARDS.get(card) != name:
            raise Refusal(f"{card!r} isn't saved for {name}", param="invoice_settings")
        self.default_cards[name] = card
        return {"id": name, "object": "customer", "invoice_settings": {"default_payment_method": card}}

    def confirm_intent(self, form: Form, name: str) -> Object:
        intent = self.find(name, "payment_intent")
        if not intent["status"].startswith("requires_"):  # error-codes
            message = f"{name} can't be confirmed, because its status is {intent['status']}"
            raise Refusal(message, executed=True, code="payment_intent_unexpected_state")
        self.check_card(intent, form)
        self.check_confirmation(intent, form)
        return self.charge(intent, form)

    def check_card(self, intent: Object, form: Form) -> None:
        if (card := form.get("payment_method")) and card not in CARDS:
            raise Refusal(f"there is no card {card!r}", code="resource_missing", param="payment_method")
        # The SDK's PaymentIntentCreateParams, for payment_method and customer.
        if card and CARDS[card] not in (None, intent["customer"]):
            raise Refusal(f"{card} needs the customer for whom it is saved", param="payment_method")
        # Inferred from the same class's allowed_payment_method_types.
        if card and ("sepa_debit" if "sepa" in card else "card") not in intent["payment_method_types"]:
            raise Refusal(f"the type of {card} isn't allowed for this intent", param="payment_method")

    def check_confirmation(self, intent: Object, form: Form) -> None:
        if not (form.get("payment_method") or intent["payment_method"]):  # Inferred.
            raise Refusal("a confirmation needs a payment method", code="payment_intent_unexpected_state")
        if automatic := intent["automatic_payment_methods"]:  # changelog/2023-08-16/automatic-payment-methods
            if is_on(form, "error_on_requires_action"):
                raise Refusal("automatic payment methods exclude error_on_requires_action")
            if automatic["allow_redirects"] != "never" and not (
                is_on(form, "off_session") or "return_url" in form
            ):
                raise Refusal("a confirmation that allows redirects needs return_url or off_session")

    def charge(self, intent: Object, form: Form) -> Object:
        card = intent["payment_method"] = form.get("payment_method") or intent["payment_method"]
        trouble = self.troubles.get(card)
        if trouble is None:
            return self.succeed(intent)
        if trouble == "declined once":
            del self.troubles[card]
        # The SDK's PaymentIntent.confirm, and payments/save-and-reuse for a customer who is absent.
        if trouble == "3-D Secure" and not (
            is_on(form, "off_session") or is_on(form, "error_on_requires_action")
        ):
            intent["status"] = "requires_action"
            return intent
        intent |= {"status": "requires_payment_method", "payment_method": None}
        code = "authentication_required" if trouble == "3-D Secure" else "card_declined"
        raise Refusal(f"declined {card}", 402, executed=True, type="card_error", code=code)

    def succeed(self, intent: Object) -> Object:
        intent["status"] = "succeeded"
        self.charged.append(intent["id"])
        print("stripe: charged", intent["id"])
        self.emit("payment_intent.succeeded", intent)
        return intent

    def create_refund(self, form: Form) -> Object:
        require(form, "payment_intent")
        name = self.find(form["payment_intent"], "payment_intent", 400)["id"]
        if name not in self.charged:  # Our inference from the SDK's Refund.create, which needs a charge.
            raise Refusal(f"{name} has no charge to refund", executed=True)
        if name in self.refunded:  # The same docstring, and error-codes.
            raise Refusal(f"{name} has been refunded", executed=True, code="charge_already_refunded")
        self.refunded.append(name)
        print("stripe: refunded", name)
        return self.new("re", "refund", payment_intent=name, status="succeeded")

    # Checkout.

    def create_session(self, form: Form) -> Object:
        # The SDK's checkout.SessionCreateParams requires the items. The need for the other two is inferred.
        item = "line_items[0]"
        price = [f"{item}[price_data][{name}]" for name in ("unit_amount", "currency", "product_data][name")]
        require(form, "mode", "success_url", f"{item}[quantity]", *price)
        if form["mode"] != "payment" or not urlsplit(form["success_url"]).netloc:
            raise Refusal("the stand-in needs the mode 'payment', and a whole URL to return to")
        unit = check_price(form[price[0]], form[price[1]])
        session = self.new(
            "cs",
            "checkout.session",
            amount_total=unit * int(form[f"{item}[quantity]"]),
            currency=form[price[1]],
            metadata=inside(form, "metadata"),
            success_url=form["success_url"],
            status="open",
            payment_status="unpaid",
            payment_intent=None,  # changelog/2022-08-01/deferred-paymentintent-checkout-session
            customer_details=None,
        )
        session["url"] = f"{self.url}/pay/{session['id']}"
        return session

    def read_session(self, _form: Form, name: str) -> Object:
        return self.find(name, "checkout.session")

    def buttons(self, session: Object) -> list[str]:
        if session["status"] == "open":
            return ["Pay by card", "Pay by debit"]
        waits = self.objects[session["payment_intent"]]["status"] == "processing"
        return ["Let the debit succeed", "Let the debit fail"] if waits else []

    def press(self, session: Object, button: str, email: str) -> None:
        """Play the customer or their bank. checkout/fulfillment: a debit completes the Session unpaid."""
        if button.startswith("Pay"):
            terms = {"amount": session["amount_total"], "currency": session["currency"], "customer": None}
            payment = self.new("pi", "payment_intent", status="processing", metadata={}, **terms)["id"]
            session |= {"status": "complete", "payment_intent": payment, "customer_details": {"email": email}}
        intent = self.objects[session["payment_intent"]]
        if button in ("Pay by card", "Let the debit succeed"):
            session["payment_status"] = "paid"
            self.succeed(intent)
        elif button == "Let the debit fail":
            intent["status"] = "requires_payment_method"
        outcome = {
            "Let the debit succeed": "async_payment_succeeded",
            "Let the debit fail": "async_payment_failed",
        }
        self.emit(f"checkout.session.{outcome.get(button, 'completed')}", session)

    # Events. webhooks: they are signed, retried, may come twice, and come in no fixed order.

    def emit(self, kind: str, about: Object) -> None:
        with self.lock:
            event = self.new("evt", "event", type=kind, data={"object": deepcopy(about)})
            self.events += [event, event]
            self.lock.notify_all()

    def deliver_events(self, url: str, secret: str) -> None:
        """Send each event twice, the newest first, and again every second until the shop takes it."""
        while self.is_open:
            with self.lock:
                self.lock.wait_for(lambda: self.events or not self.is_open)
                due, self.events = self.events, []
            if refused := [event for event in reversed(due) if not is_taken(url, event, secret)]:
                with self.lock:
                    self.lock.wait(1)
                    self.events[:0] = reversed(refused)


def is_taken(url: str, event: Object, secret: str) -> bool:
    """Post the event with a fresh signature, as the SDK's WebhookSignature checks it."""
    body, now, address = json.dumps(event), int(time.time()), urlsplit(url)
    digest = hmac.new(secret.encode(), f"{now}.{body}".encode(), hashlib.sha256).hexdigest()
    with suppress(OSError, HTTPException), closing(HTTPConnection(address.netloc, timeout=20)) as shop:
        shop.request("POST", address.path, body, {"Stripe-Signature": f"t={now},v1={digest}"})
        return shop.getresponse().status in range(200, 300)
    return False


class Handler(BaseHTTPRequestHandler):
    server: Stripe

    def do_POST(self) -> None:
        path, _, query = self.path.partition("?")
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"] or 0)).decode() or query))
        with self.server.lock:
            if not path.startswith("/v1/"):
                self.show_checkout(self.server.objects.get(path.removeprefix("/pay/"), {}), form)
            elif not self.headers.get("Authorization", "").startswith("Bearer sk_test_"):  # error-low-level
                self.send(401, json.dumps(Refusal("this is no test API key").body))
            else:
                key = self.headers["Idempotency-Key"] if self.command == "POST" else None
                version = self.headers["Stripe-Version"] or VERSION
                status, body, is_repeat = self.server.answer(f"{self.command} {path}", form, key, version)
                self.send(status, json.dumps(body), {"Idempotent-Replayed": "true"} if is_repeat else {})

    do_GET = do_POST  # noqa: N815

    def show_checkout(self, session: Object, form: Form) -> None:
        if session.get("object") != "checkout.session":
            return self.send(404, "There is no such checkout.")
        buttons = self.server.buttons(session)
        if self.command == "POST" and form.get("button") in buttons and form.get("email"):
            self.server.press(session, form["button"], form["email"])
            back = session["success_url"].replace("{CHECKOUT_SESSION_ID}", session["id"])
            return self.send(303, "", {"Location": back})
        price = html.escape(f"{session['amount_total'] / 100:.2f} {session['currency'].upper()}")
        page = (
            f"<!doctype html><title>Checkout</title><h1>{price}</h1>"
            f"<p>A stand-in for Stripe's page. This checkout is {session['status']}.</p>"
            '<form method="post"><label>E-mail <input name="email" value="ann@example.com" required></label> '
            + " ".join(f'<button name="button" value="{one}">{one}</button>' for one in buttons)
            + "</form>"
        )
        return self.send(200, page, {"Content-Type": "text/html; charset=utf-8"})

    def send(self, status: int, body: str, headers: dict[str, str] | None = None) -> None:
        with suppress(OSError):  # The shop may have been killed meanwhile.
            self.send_response_only(status)
            for name, value in {"Content-Type": "application/json", **(headers or {})}.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body.encode())))
            self.end_headers()
            self.wfile.write(body.encode())
