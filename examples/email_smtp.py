"""Wrap a mail that is sent with smtplib, so that a repeated job sends only the missing mails.

The job starts three times: with the server down, with a mistyped address and a lost answer, and after both
are fixed. Each customer gets one mail. The server is local, and delivers nothing.

The job's next start, as by cron, is the only retry. It also tries a refused mail again, because a 550 may
mean a used-up quota.
"""

import smtplib
import socket
from email import message_from_bytes
from email.message import EmailMessage
from tempfile import TemporaryDirectory
from typing import Any

from aiosmtpd.controller import Controller

from effectlog import Applied, EffectLog, RunFailed, RunHeld, durable_task, effect
from effectlog.clients.failures import NOT_SENT
from effectlog.clients.smtp import stamp
from effectlog.destinations import SMTP


# Ignoring `to` lets a corrected address follow a refusal. SMTP can't recognise a repeat, so a doubt is held.
@durable_task(key="receipt:{order}", ignore=["to"])
@effect(key="mail", destination=SMTP, in_doubt="hold", not_applied=NOT_SENT)
def send_receipt(order: str, to: str) -> None:
    message = EmailMessage()
    message["From"], message["To"], message["Subject"] = "shop@example.com", to, f"Receipt for {order}"
    message.set_content("Thank you.")
    with smtplib.SMTP(HOST, PORT, local_hostname="localhost", timeout=60) as server:
        # A real server needs starttls() and login() here.
        # stamp() puts the operation id into the Message-ID. Only a sole recipient's refusal raises.
        server.send_message(stamp(message), to_addrs=[to])


def send_receipts(addresses: dict[str, str]) -> None:
    for order, to in addresses.items():
        try:
            send_receipt(order, to)
            print(order, "is sent")
        except RunHeld:
            print(order, "may have been sent")
        except RunFailed as error:
            print(order, "failed:", error.type_name)


# The rest is the demonstration.

with socket.create_server(("127.0.0.1", 0)) as unused:
    HOST, PORT = unused.getsockname()
accepted = []


class MailServer:
    async def handle_DATA(self, server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802
        message = message_from_bytes(envelope.content)
        if message["To"].startswith("typo"):
            return "550 No such user"
        accepted.append(message)
        if message["To"].startswith("flaky"):
            server.transport.abort()  # The mail is accepted, but the answer is lost.
        return "250 OK"


def main(log: EffectLog) -> None:
    addresses = {"A-1": "ann@example.com", "A-2": "typo@example.com", "A-3": "flaky@example.com"}
    print("The server is down.")
    send_receipts(addresses)

    print("The server is up.")
    server = Controller(MailServer(), HOST, PORT, server_hostname="localhost", ready_timeout=30)
    server.start()
    send_receipts(addresses)

    print("An operator corrects A-2's address, and finds A-3's Message-ID on the server.")
    addresses["A-2"] = "bob@example.com"
    (mail,) = log.sync.find_run(send_receipt, "receipt:A-3").record().effects
    if any(mail.operation_id in message["Message-ID"] for message in accepted):
        log.sync.resolve(operation_id=mail.operation_id, answer=Applied(None), by="ann")
    send_receipts(addresses)
    server.stop()
    print("accepted:", *(message["To"] for message in accepted))


if __name__ == "__main__":
    with TemporaryDirectory() as folder, EffectLog(f"{folder}/mail.db") as log:
        main(log)
