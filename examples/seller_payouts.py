"""Pay each seller once a month, through a bank that has no idempotency keys.

docs/guides/payouts.md shows how to run it, and gives the reason for each option.
"""

import os
import smtplib
import tomllib
from datetime import datetime, timedelta
from email.message import EmailMessage
from pathlib import Path
from typing import Any

import httpx

from effectlog import (
    Applied,
    Destination,
    EffectRejected,
    NotApplied,
    Rate,
    current_log,
    durable_task,
    effect,
    fact,
    operation_id,
)
from effectlog.blocking import join
from effectlog.clients.failures import NOT_SENT, http_status

SMTP_PORT = int(os.environ["SMTP_PORT"])
APPROVAL_ABOVE = 100_000  # Cents.
BANK = Destination("bank", on_repeat="ignores", settle=600, rate=Rate(20, per=1), pause_after=5)
bank = httpx.Client(base_url=os.environ["BANK_URL"], timeout=10)  # It neither retries nor follows redirects.


class Refused(Exception):
    """The bank has booked nothing, and would refuse the same transfer again."""


def books() -> dict[str, Any]:
    """Stands for your database."""
    return tomllib.loads(Path("sellers.toml").read_text(encoding="utf-8"))


@effect(key="mail", in_doubt="resend", not_applied=NOT_SENT)  # A copy does no harm.
def mail_finance(subject: str, text: str) -> None:
    message = EmailMessage()
    message["From"], message["To"], message["Subject"] = "shop@example.com", "finance@example.com", subject
    message.set_content(text, cte="8bit")
    with smtplib.SMTP("127.0.0.1", SMTP_PORT, timeout=60) as server:
        server.send_message(message)


@durable_task(name="payouts.notify", retry="patient")
def notify(run_id: str, reason: str) -> None:
    mail_finance("A payout waits for you", f"{reason}\neffectlog show {run_id}")


def find_transfer(**_: object) -> Applied | NotApplied:
    response = bank.get("/transfers", params={"reference": operation_id()})
    found = response.raise_for_status().json()  # A failed search must raise, because it proves nothing.
    return Applied(found[0]["id"]) if found else NotApplied()


@effect(
    key="transfer:{number}",
    destination=BANK,
    in_doubt=find_transfer,
    not_applied=(NOT_SENT, http_status(402, 429)),  # This bank's 402 means that your balance is too low.
    final=Refused,
    approval="Pay {cents} cents to {seller} at {iban}?",
    approval_if=lambda cents, **_: cents > APPROVAL_ABOVE,
)
def transfer(seller: str, iban: str, cents: int, number: int) -> str:
    response = bank.post("/transfers", json={"iban": iban, "cents": cents, "reference": operation_id()})
    if response.status_code == httpx.codes.UNPROCESSABLE_ENTITY:
        raise Refused(response.json()["error"])
    return str(response.raise_for_status().json()["id"])


@durable_task(name="payouts.pay", key="{month}:{seller}", retry="patient", on_held=notify)
def pay(month: str, seller: str, cents: int) -> str:
    refusals: dict[str, Exception] = {}

    def untried_iban() -> str:
        iban: str = books()["ibans"][seller]
        if iban in refusals:
            raise refusals[iban]  # The run fails. Correct the IBAN, and retry it.
        return iban

    while True:
        number = len(refusals) + 1
        iban = fact(f"iban:{number}", untried_iban)
        try:
            return transfer(seller, iban, cents, number)
        except (Refused, EffectRejected) as refusal:  # Any other error may hide a payment.
            refusals[iban] = refusal


@durable_task(name="payouts.batch", key="{month}", retry="patient")
def pay_all(month: str) -> None:
    due: dict[str, int] = fact("due", lambda: books()["due"][month])
    runs = [current_log().sync.enqueue(pay, month, seller, cents) for seller, cents in due.items()]
    results = zip(due, join(runs, return_exceptions=True), strict=True)
    failures = [f"{seller}: {result}" for seller, result in results if isinstance(result, Exception)]
    mail_finance(f"Payouts for {month}: {len(failures)} of {len(due)} failed", "\n".join(failures))


@durable_task(name="payouts.monthly", every="0 6 1 * *", missed="all", retry="patient")
def monthly(tick: datetime) -> None:
    current_log().sync.enqueue(pay_all, f"{tick - timedelta(days=1):%Y-%m}")
