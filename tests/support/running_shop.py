"""``examples/stripe_shop.py`` under uvicorn, between the examples' stand-ins and a real mail server."""

from __future__ import annotations

import re
import threading
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from pathlib import Path

from local_stripe import Stripe, is_taken
from local_warehouse import Warehouse

from support.mail_server import OK, mail_server, reserved_port
from support.moved_time import DAY, MovedTime
from support.peers import in_thread
from support.polling import eventually_sync
from support.running_example import RunningExample

SECRET = "whsec_test"


class Network:
    """The way to a provider. It notes each request, and can refuse connections or spoil one request."""

    def __init__(self, port: int, provider: HTTPServer) -> None:
        self.port, self.provider, self.url = port, provider, f"http://127.0.0.1:{port}"
        self.requests: list[str] = []
        self.answers = 0
        """The status with which each request is turned away."""
        self.spoiled = threading.Event()
        self._fault = ("", "")
        self._listening = ExitStack()

    def count(self, pattern: str) -> int:
        return sum(bool(re.fullmatch(pattern, request)) for request in self.requests)

    def spoil(self, pattern: str, fault: str) -> None:
        """The next such request is "lost" once it is applied, or hangs "before" or "after" that."""
        self._fault = pattern, fault

    def fault_of(self, request: str) -> str:
        self.requests.append(request)
        pattern, fault = self._fault
        if not re.fullmatch(pattern, request):
            return "turned away" if self.answers else ""
        self._fault = ("", "")
        return fault

    def up(self) -> None:
        self.down()
        self.answers = 0
        relay = _Relay(("127.0.0.1", self.port), _Forward)
        relay.network = self
        self._listening.enter_context(in_thread(relay))

    def down(self) -> None:
        self._listening.close()


class _Relay(ThreadingHTTPServer):
    allow_reuse_port = True
    network: Network


class _Forward(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        network, body = self.server.network, self.rfile.read(int(self.headers["Content-Length"] or 0))
        fault = network.fault_of(f"{self.command} {self.path.partition('?')[0]}")
        status, headers, answer = network.answers, [], b'{"error": {"message": "not now"}}'
        if fault not in ("turned away", "before"):
            with closing(HTTPConnection("127.0.0.1", network.provider.server_port)) as provider:
                provider.request(self.command, self.path, body, dict(self.headers))
                response = provider.getresponse()
                status, headers, answer = response.status, response.getheaders(), response.read()
        with suppress(OSError):
            if fault in ("before", "after"):
                network.spoiled.set()
                self.rfile.read()  # Until the shop is dead.
            elif fault != "lost":
                self.send_response_only(status)
                for header in headers:
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(answer)

    do_GET = do_POST


class Shop(RunningExample):
    """Stripe's events wait until the test delivers them, so that it chooses their order."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.clock = MovedTime(str(folder / "shop.db"), folder)
        self.stripe = stack.enter_context(in_thread(Stripe()))
        self.warehouse = stack.enter_context(in_thread(Warehouse()))
        self.to_stripe = Network(stack.enter_context(reserved_port()), self.stripe)
        self.to_warehouse = Network(stack.enter_context(reserved_port()), self.warehouse)
        for network in (self.to_stripe, self.to_warehouse):
            network.up()
            stack.callback(network.down)
        self.smtp_port = stack.enter_context(reserved_port())
        self.mail_server = stack.enter_context(ExitStack())
        self.start_mail_server()
        variables = {
            "STRIPE_BASE": self.to_stripe.url,
            "STRIPE_KEY": "sk_test_local",
            "STRIPE_WEBHOOK_SECRET": SECRET,
            "WAREHOUSE_URL": self.to_warehouse.url,
            "SMTP_PORT": str(self.smtp_port),
        }
        super().__init__(folder, stack, ["moved_shop:app"], variables)

    def start_mail_server(self, first: str = OK) -> None:
        self.mail_server.close()
        self.inboxes = self.mail_server.enter_context(mail_server(self.smtp_port, first))

    @property
    def mails(self) -> list[str]:
        return [f"{to}: {mail['Subject']}" for to, mails in self.inboxes.mails.items() for mail in mails]

    def open_tab(self, order: str = "A-1") -> str:
        """Return the address of Stripe's page."""
        response = self.http.post(f"/orders/{order}/checkout")
        assert response.status_code == 303, response.text
        return response.headers["Location"]

    def press(self, tab: str, button: str = "Pay by card", email: str = "ann@example.com") -> str:
        """Return the address to which Stripe sends the customer back."""
        return self.http.post(tab, data={"button": button, "email": email}).headers["Location"]

    def take_events(self) -> list[dict]:
        with self.stripe.lock:
            events, self.stripe.events = self.stripe.events, []
        return events

    def deliver(self, events: list[dict] | None = None) -> None:
        for event in self.take_events() if events is None else events:
            assert is_taken(f"{self.url}/stripe/webhook", event, SECRET), self.output

    def buy(self, order: str = "A-1", email: str = "ann@example.com") -> None:
        """The customer pays, and closes the tab."""
        self.press(self.open_tab(order), email=email)
        self.deliver()

    def bill(self, customer: str, cents: int = 1999, email: str = "ann@example.com") -> int:
        query = {"customer": customer, "cents": cents, "email": email}
        return self.http.post("/invoices/I-1", params=query).status_code

    def state(self, path: str = "/orders/A-1") -> str:
        return self.http.get(path).json()["state"]

    def pass_time(self, seconds: float = 10 * DAY, step: float = 0.0) -> None:
        self.state()  # The shop has started.
        self.clock.pass_time(seconds, step)

    def restart_inside(self, network: Network) -> None:
        eventually_sync(network.spoiled.is_set)
        self.restart()
