"""The task by which a worker sends one mail of the outbox."""

from contextlib import suppress
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.core.mail.backends import smtp

from effectlog import Retry, durable_task
from effectlog._base.contract import Verdict
from effectlog._base.internals.of_clients import raised_in
from effectlog._base.model import OUTBOX, Policy
from effectlog._base.validation import seconds
from effectlog._core.context import hooks
from effectlog.clients.failures import REFUSED_SMTP
from effectlog.django import _anymail, mail
from effectlog.django._mail_copy import message_of
from effectlog.django.project import enqueue, setting

_KEY = "mail:outbox"
_MOST_COPIES = 3
_SMTP_TIMEOUT = 60
# With ``final=``, an operator's retry would only replay the refusal, even after a quota was raised.
_FOR_A_DAY = Retry(max_attempts=300, give_up_on=(REFUSED_SMTP, _anymail.INVALID))

hooks.argument_bytes[OUTBOX] = 32 * 2**20  # In base64, as in a mail. Few servers take more.
hooks.retention[OUTBOX] = seconds(setting("EMAIL_RETENTION", timedelta(7)), "EFFECTLOG['EMAIL_RETENTION']")


@durable_task(name=OUTBOX, retry=_FOR_A_DAY, concurrency=4, fair_key="{origin}")
def deliver(origin: str, mailer: str | None, message: dict[str, Any], only: list[str] | None = None) -> int:
    """Send a stored mail through the real backend, and return its count.

    ``origin`` is the module that sent it. Modules take turns, so that a reset doesn't wait for a newsletter.
    ``only`` has the recipients that the server refused while it accepted the others.
    """
    stored = _StoredMail(origin, mailer, message, only)
    try:
        return stored.send()
    finally:
        with suppress(Exception):  # The outcome is recorded, whatever the server answers to QUIT.
            stored.backend.close()


def options_of(mailer: str | None) -> dict[str, Any]:
    """Return the options that a worker gives the real backend. Django 6.1 has them in ``MAILERS``."""
    return {} if mailer is None else {"alias": mailer, **settings.MAILERS[mailer].get("OPTIONS", {})}


class _StoredMail(mail.Mail):
    def __init__(
        self, origin: str, mailer: str | None, fields: dict[str, Any], only: list[str] | None
    ) -> None:
        super().__init__(message_of(fields), mail.real_backend()(**options_of(mailer)))
        self.origin, self.mailer, self.fields, self.options = origin, mailer, fields, {"final": ()}
        self.refused: dict[str, object] = {}
        if only is not None:
            self.message.recipients = only.copy
        if isinstance(self.backend, smtp.EmailBackend) and self.backend.timeout is None:
            self.backend.timeout = _SMTP_TIMEOUT  # A few silent connections would stop all mail.
        if (record := self.attempt.journal.get(_KEY)) and record.open_requests >= _MOST_COPIES:
            self.options["policy"] = Policy.HOLD  # Under "resend", every retry could deliver a copy.

    def send(self) -> int:
        count = self._call_effect(_KEY, "")
        if self.receiver_error is not None:
            raise self.receiver_error  # The attempt records it, and the next one replays the mail.
        return count

    def _connect(self) -> None:
        super()._connect()
        if type(self.backend) is smtp.EmailBackend and (server := self.backend.connection):
            send = server.sendmail  # Django drops its result.
            vars(server)["sendmail"] = lambda *given: self.refused.update(send(*given))

    def _request(self, key: str) -> int:
        count = super()._request(key)
        if self.refused:  # Inside the effect, so that no crash loses them without leaving a doubt.
            name = f"{self.attempt.run_id}:{self.attempt.view.number}"
            fields = self.fields | {"extra_headers": dict(self.headers.values())}
            enqueue(
                deliver.with_options(idempotency_key=name), self.origin, self.mailer, fields, [*self.refused]
            )
        return count

    def _classify(self, error: BaseException) -> Verdict:
        if type(self.backend) is smtp.EmailBackend and raised_in(error, "smtplib", "mail", "rcpt"):
            return Verdict.NOT_APPLIED  # A server that goes down before DATA has nothing to deliver.
        return super()._classify(error)
