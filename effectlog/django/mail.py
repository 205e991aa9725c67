"""An email backend that makes each mail of a durable task an effect, and passes other mail through."""

from copy import copy
from functools import partial
from typing import Any

from django.core.mail.backends.base import BaseEmailBackend
from django.utils.module_loading import import_string

from effectlog._core.context import in_task_body
from effectlog.clients.smtp import _send_as_effect
from effectlog.django.project import setting, under_test


class EmailBackend(BaseEmailBackend):
    """Sends through ``EFFECTLOG["EMAIL_BACKEND"]``, by default SMTP, which gets all options."""

    def __init__(self, fail_silently: bool = False, **options: Any) -> None:
        path = setting("EMAIL_BACKEND", "django.core.mail.backends.smtp.EmailBackend")
        if under_test():  # The outbox takes no options of a mail server.
            path = "django.core.mail.backends.locmem.EmailBackend"
            options = {name: value for name, value in options.items() if name == "alias"}
        self._new = partial(import_string(path), **options)
        self._plain = self._new(fail_silently=True) if fail_silently else self._new()
        self.alias, self.fail_silently = options.get("alias"), fail_silently

    def open(self) -> Any:
        return None if in_task_body() else self._plain.open()  # A replay must not need the mail server.

    def close(self) -> None:
        self._plain.close()

    def send_messages(self, email_messages: Any) -> Any:
        if not in_task_body():
            return self._plain.send_messages(email_messages)
        return sum(self._record(message) for message in email_messages if message.recipients())

    def _record(self, message: Any) -> int:
        def send(headers: dict[str, str]) -> int:
            (stamped := copy(message)).extra_headers = headers
            return int(self._new().send_messages([stamped]))  # Not silent, or a doubt would be hidden.

        identity = [str(text) for text in (message.subject, *sorted(message.recipients()))]
        options = {"in_doubt": setting("EMAIL_IN_DOUBT", "hold"), "silently": self.fail_silently}
        options["checks_first"] = type(self._plain).__module__.startswith("django.")
        return _send_as_effect(send, str(message.from_email), identity, message.extra_headers, **options)
