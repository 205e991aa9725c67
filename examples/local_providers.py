"""Play Stripe and a mail server on this machine.

    python local_providers.py STRIPE_PORT SMTP_PORT [WEBHOOK_URL]

Each payment, refund and mail prints a line. Nothing is charged or delivered. ``local_stripe.py`` lists the
cards and customers. Events go to the URL, and are signed with ``STRIPE_WEBHOOK_SECRET`` from the environment.
Mail to ``typo@...`` is refused for good.
"""

import os
import sys
import threading
from email import message_from_bytes
from typing import Any

from aiosmtpd.controller import Controller
from local_stripe import Stripe


class MailServer:
    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802
        refused = envelope.rcpt_tos[0].startswith("typo")
        subject = message_from_bytes(envelope.content)["Subject"]
        print("mail:", "refused" if refused else "accepted", *envelope.rcpt_tos, repr(subject))
        return "550 No such user" if refused else "250 OK"


def main(stripe_port: str, smtp_port: str, webhook_url: str = "") -> None:
    with Stripe(int(stripe_port)) as stripe:
        if webhook_url:
            endpoint = webhook_url, os.environ["STRIPE_WEBHOOK_SECRET"]
            threading.Thread(target=stripe.deliver_events, args=endpoint, daemon=True).start()
        mail = Controller(
            MailServer(), "127.0.0.1", int(smtp_port), server_hostname="localhost", ready_timeout=30
        )
        mail.start()
        print("listening")
        stripe.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
