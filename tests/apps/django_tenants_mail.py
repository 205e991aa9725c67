"""Tenants send mail through the outbox, and a worker delivers it. Prints effectlog's warnings.

Arguments: PostgreSQL's URL, the SMTP port, and optionally "own backend". The project has no tenant model.
"""

import sys
import warnings
from contextlib import closing
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core.mail import send_mail
from django.core.mail.backends import smtp
from django.db import connection, transaction

from effectlog import EffectLogWarning
from effectlog.django import get_log

url, smtp_port = urlsplit(sys.argv[1]), int(sys.argv[2])
server = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
SHARED = ["django_tenants", "effectlog.django", "django.contrib.contenttypes"]
OUTBOX = "effectlog.django.outbox.EmailBackend"


class TenantsBackend(smtp.EmailBackend):
    def send_messages(self, messages):
        with connection.cursor() as cursor:
            cursor.execute("SELECT address FROM sender")
            (address,) = cursor.fetchone()
        for message in messages:
            message.from_email = address
        return super().send_messages(messages)


def mail(name):
    assert send_mail("Welcome", "Hello.", "shop@example.com", [f"{name}@example.com"]) == 1


given = {"EMAIL_BACKEND": OUTBOX, "EMAIL_HOST": "127.0.0.1", "EMAIL_PORT": smtp_port}
if django.VERSION >= (6, 1):
    given = {"MAILERS": {"default": {"BACKEND": OUTBOX, "OPTIONS": {"host": "127.0.0.1", "port": smtp_port}}}}
given["EFFECTLOG"] = {"EMAIL_BACKEND": "__main__.TenantsBackend"} if "own backend" in sys.argv else {}
settings.configure(
    INSTALLED_APPS=SHARED,
    SHARED_APPS=SHARED,
    TENANT_APPS=["django.contrib.contenttypes"],
    TENANT_MODEL="effectlog.Shop",
    TENANT_DOMAIN_MODEL="effectlog.Shop",
    DATABASES={
        "default": {"ENGINE": "django_tenants.postgresql_backend", "PASSWORD": url.password or "", **server}
    },
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    **given,
)
django.setup()

from django_tenants.utils import schema_context  # noqa: E402

with connection.cursor() as cursor:
    for schema in ("public", "acme", "bolt"):
        cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}")
        cursor.execute(f"CREATE TABLE {schema}.sender AS SELECT '{schema}@example.com' AS address")

with closing(connection), closing(get_log().sync) as log, warnings.catch_warnings(record=True) as caught:
    warnings.filterwarnings("ignore", ".*waits for a worker")
    with schema_context("acme"):
        with transaction.atomic():
            mail("rolled-back")
            transaction.set_rollback(True)
        with transaction.atomic():
            mail("ann")
            assert log.list_runs() == []
    with schema_context("bolt"):
        mail("bob")
    mail("eve")
    runs = log.list_runs()
    with log.worker():
        assert [log.find_run(run.task, run.idempotency_key).result(60) for run in runs] == [1, 1, 1]
for one in caught:
    if one.category is EffectLogWarning:
        print(one.message)
