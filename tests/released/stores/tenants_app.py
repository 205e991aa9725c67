"""A shop under django-tenants: ``tenants_app.py POSTGRES_URL STORE (bare | recipe) (make | finish)``.

``recipe`` carries the schema as the manual of 0.7.0 shows it, and ``bare`` doesn't. ``make`` leaves runs of
the tenant ``acme`` unfinished, held and failed. ``finish`` ends them, and prints each request and result.

``tenants/`` has the store after ``make`` in both forms.
"""

import sys
import warnings
from contextlib import closing, suppress
from contextvars import ContextVar
from importlib import import_module
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core import mail
from django.db import connection

from effectlog import EffectLogWarning, NotApplied, Retry, carry, durable_task, effect, operation_id
from effectlog.django import get_log

database, store, form, step = sys.argv[1:]
url = urlsplit(database)
given = {"EFFECTLOG": {"STORE": store, "EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
if form == "recipe":
    schema = carry(ContextVar("schema", default="public"))

    def remember(connection, tenant):
        if hasattr(connection, "is_set_up"):
            schema.set(tenant.schema_name)
        connection.is_set_up = True

    def in_schema():
        return import_module("django_tenants.utils").schema_context(schema.get())

    given["EXTRA_SET_TENANT_METHOD_PATH"] = "__main__.remember"
    given["EFFECTLOG"]["OPTIONS"] = {"around": in_schema}
SHARED = ["django_tenants", "effectlog.django", "django.contrib.contenttypes"]
server = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
settings.configure(
    INSTALLED_APPS=SHARED,
    SHARED_APPS=SHARED,
    TENANT_APPS=["django.contrib.contenttypes"],
    TENANT_MODEL="effectlog.Shop",
    TENANT_DOMAIN_MODEL="effectlog.Shop",
    DATABASES={"default": {"ENGINE": "django_tenants.postgresql_backend", **server}},
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    EMAIL_BACKEND="effectlog.django.outbox.EmailBackend",
    TASKS={"default": {"BACKEND": "effectlog.django.backend.TaskBackend"}},
    **given,
)
django.setup()
warnings.simplefilter("ignore", EffectLogWarning)


def owner():
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM owner")
        return cursor.fetchone()[0]


@effect(key="{what}", name="tenants.request", in_doubt="hold")
def request(what, order):
    sys.stdout.write(f"request {what} {order} {operation_id()}\n")  # At once, because runs have threads.
    if step == "make" and (what, order) == ("ship", "held"):
        raise TimeoutError


@durable_task(name=f"{form}.sell", key="{order}", retry=Retry(max_attempts=1))
def sell(order):
    request("charge", order)
    if step == "make" and order == "failed":
        raise LookupError
    request("ship", order)
    return owner()


@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def count_stock():
    return owner()


def make(log):
    with import_module("django_tenants.utils").schema_context("acme"):
        for order in ("paid", "held", "failed"):
            with suppress(Exception):
                sell(order)
        log.enqueue(sell, "pending")
        if form == "recipe":
            count_stock.enqueue()
            mail.send_mail("Welcome", "Hello.", "shop@example.com", ["ann@example.com"])


def finish(log):
    log.resolve(log.find_run(sell, "held").id, "ship", NotApplied(), by="Ada")
    log.find_run(sell, "failed").retry()
    runs = log.list_runs(task=sell if form == "bare" else None)
    own = [run for run in reversed(runs) if form == "bare" or not run.task.startswith("bare.")]
    with log.worker(tasks=[sell] if form == "bare" else None):
        results = {run.idempotency_key: log.get_run(run.id).result(60) for run in own}
    for key, result in results.items():
        print("result", key if key in ("paid", "held", "failed", "pending") else "other", result)
    print("mails", len(getattr(mail, "outbox", ())))


with connection.cursor() as cursor:
    for name in ("public", "acme"):
        cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {name}")
        cursor.execute(f"CREATE TABLE IF NOT EXISTS {name}.owner AS SELECT '{name}' AS name")
with closing(connection), closing(get_log().sync) as log:
    {"make": make, "finish": finish}[step](log)
