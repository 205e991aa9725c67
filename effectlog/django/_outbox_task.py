"""The task by which a worker sends one mail of the outbox."""

import smtplib
from contextlib import suppress
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Any

from django.core.mail.backends import smtp

from effectlog import Destination, Retry, durable_task
from effectlog._base.contract import Verdict
from effectlog._base.error_info import type_name
from effectlog._base.internals.of_clients import is_a, raised_in
from effectlog._base.model import OUTBOX
from effectlog._base.validation import seconds
from effectlog._core.context import hooks
from effectlog.clients.failures import REFUSED_SMTP
from effectlog.django import _anymail, mail
from effectlog.django._mail_copy import message_of
from effectlog.django.project import enqueue, mailers, setting
from effectlog.store.optional_reads import can_pause


class NothingSent(Exception):
    """The real backend has returned 0 in place of an error."""


_KEY = "mail:outbox"
_BEFORE_LAST_COPY = 3600
"""In seconds. An API's outage would otherwise use up all copies at once. An SMTP outage leaves no doubt."""
_PAUSE_AFTER = 5
_SMTP_TIMEOUT = 60
_tls_contexts: dict[str | None, Any] = {}
"""For each mailer. A new context loads the system's certificates, which costs more than sending a mail."""
# With ``final=``, an operator's retry would only replay the refusal, even after a quota was raised.
_FOR_A_DAY = Retry.patient(give_up_on=(REFUSED_SMTP, _anymail.INVALID, NothingSent))

hooks.argument_bytes[OUTBOX] = 32 * 2**20  # In base64, as in a mail. Few servers take more.
hooks.retention[OUTBOX] = seconds(setting("EMAIL_RETENTION", timedelta(7)), "EFFECTLOG(EMAIL_RETENTION")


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
    alias, known = mailer or "default", mailers()  # A stored mail may be older than that setting.
    if not known and alias == "default":
        return {}
    options = {"alias": alias, **known[alias].get("OPTIONS", {})}
    options.pop("fail_silently", None)  # An error decides between a retry and a doubt.
    return options


class _StoredMail(mail.Mail):
    def __init__(
        self, origin: str, mailer: str | None, fields: dict[str, Any], only: list[str] | None
    ) -> None:
        super().__init__(message_of(fields), mail.real_backend()(**options_of(mailer)))
        self.origin, self.mailer, self.fields, self.only = origin, mailer, fields, only
        self.options["final"] = ()
        if setting("EMAIL_PAUSE_AFTER", ...) is ... and can_pause(self.attempt.engine.store):
            # Not under the name "smtp", where it would also stop a call that a view is waiting for.
            account = None if mailer == "default" else mailer
            self.options["own_pause"] = Destination(OUTBOX, account=account, pause_after=_PAUSE_AFTER)
        self.refused: dict[str, object] = {}
        self.stamps &= not (self.anymail and fields.get("send_at"))  # Our Date would be too early.
        self.is_ses = is_a(self.backend, "django_ses.SESBackend")
        if self.is_ses:  # boto3 resends after a lost response.
            once = import_module("botocore.config").Config(retries={"total_max_attempts": 1})
            own = vars(self.backend)
            own["_config"] = (own.get("_config") or once).merge(once)
        is_smtp = isinstance(self.backend, smtp.EmailBackend)
        if is_smtp and self.backend.timeout is None:
            self.backend.timeout = _SMTP_TIMEOUT  # A few silent connections would stop all mail.
        self.options["copies_after"] = (0, 0 if is_smtp else _BEFORE_LAST_COPY)

    def _send_with_key(self) -> int:
        return self._call_effect(_KEY, "")

    def _connect(self) -> None:
        # A client certificate may be renewed at any time, and new authorities may cure a failure.
        shares = type(self.backend) is smtp.EmailBackend and not self.backend.ssl_certfile
        if shares and (known := _tls_contexts.get(self.mailer)):
            vars(self.backend)["ssl_context"] = known
        super()._connect()
        if shares:
            _tls_contexts[self.mailer] = None if self.connect_error else vars(self.backend).get("ssl_context")
        server = vars(self.backend).get("connection")  # One on the class would be shared with other mails.
        if isinstance(server, smtplib.SMTP):
            vars(server)["sendmail"] = partial(self._sendmail, server)
        elif self.only is not None and self.connect_error is None:
            self.connect_error = NothingSent("some recipients have this mail, and only SMTP can omit them")

    def _sendmail(self, server: Any, from_addr: str, to_addrs: Any, *more: Any, **options: Any) -> Any:
        """Note the refused recipients, which Django drops."""
        if self.only is not None:
            to_addrs = [one for one in self.only if one in to_addrs]
        self.refused |= (refused := type(server).sendmail(server, from_addr, to_addrs, *more, **options))
        return refused

    def _count(self, result: Any) -> int:
        if result == 0:
            raise NothingSent(
                f"{type_name(type(self.backend))} has sent nothing; look for the cause in its log"
            )
        return 1  # Many a project's own backend returns None.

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
        before_data = type(self.backend) is smtp.EmailBackend and raised_in(error, "smtplib", "mail", "rcpt")
        if before_data or isinstance(error, NothingSent) or (self.is_ses and _anymail.is_unaccepted(error)):
            return Verdict.NOT_APPLIED
        return super()._classify(error)
