"""Stores a mail in the outbox of ``runs.db``, with and without a codec. With ``send``, checks their delivery.

``outbox.db.gz`` is the store in between.
"""

import sys
from email.mime.image import MIMEImage

import django
from django.conf import settings
from django.core import mail

from effectlog import JsonCodec
from effectlog.django import get_log

settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    EFFECTLOG={"STORE": "runs.db", "EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
    EMAIL_BACKEND="effectlog.django.outbox.EmailBackend",
)
django.setup()

message = mail.EmailMultiAlternatives("Grüße", "Text", to=["ann@example.com"], bcc=["bo@example.com"])
message.attach_alternative("<p>Text</p>", "text/html")
message.attach("a.pdf", bytes(range(256)))
message.attach(MIMEImage(b"GIF89a"))


def content(one):
    parts = [(part.get_content_type(), part.get_payload(decode=True)) for part in one.message().walk()]
    return one.subject, one.recipients(), parts


if sys.argv[1:] == ["send"]:
    with (log := get_log().sync).worker():
        for run in log.list_runs(correlation_id="bo@example.com"):
            log.get_run(run.id).result(60)
    assert list(map(content, mail.outbox)) == [content(message)] * 2
else:
    message.send()
    settings.EFFECTLOG["OPTIONS"] = {"codec": JsonCodec()}
    message.send()
