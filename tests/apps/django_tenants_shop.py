"""A site under django-tenants, whose schemas each have a user 1. This module also works with 0.7.0.

The program's arguments are PostgreSQL's URL, and any of "no app" and "recipe". The recipe is a ``tenants.py``
in the working folder.
"""

import sys
from importlib import import_module
from urllib.parse import urlsplit

import django
from django.conf import settings

url = urlsplit(sys.argv[1])
server = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
server |= {"PASSWORD": url.password or "", "ATOMIC_REQUESTS": True}
SHARED = ["django_tenants", *(f"django.contrib.{name}" for name in ("contenttypes", "auth", "admin"))]
SHARED += [] if "no app" in sys.argv else ["effectlog.django"]
OUTBOX = "effectlog.django.outbox.EmailBackend"
given = (
    {"MAILERS": {"default": {"BACKEND": OUTBOX}}} if django.VERSION >= (6, 1) else {"EMAIL_BACKEND": OUTBOX}
)
given["EFFECTLOG"] = {"EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend"}
if "recipe" in sys.argv:
    sys.path.append("")
    given["EXTRA_SET_TENANT_METHOD_PATH"] = "tenants.remember"
    given["EFFECTLOG"]["OPTIONS"] = {"around": import_module("tenants").InSchema}
settings.configure(
    INSTALLED_APPS=SHARED,
    SHARED_APPS=SHARED,
    TENANT_APPS=["django.contrib.auth"],
    TENANT_MODEL="django_tenants.Shop",
    TENANT_DOMAIN_MODEL="django_tenants.Domain",
    DATABASES={"default": {"ENGINE": "django_tenants.postgresql_backend", **server}},
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    TASKS={"default": {"BACKEND": "effectlog.django.backend.TaskBackend"}},
    MIDDLEWARE=[
        "django_tenants.middleware.main.TenantMainMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
    SECRET_KEY="for tests",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF="__main__",
    **given,
)
django.setup()

from django.contrib.auth.models import User  # noqa: E402
from django.db import connection  # noqa: E402
from django_tenants.models import DomainMixin, TenantMixin  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402

task = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task


class Shop(TenantMixin):
    auto_create_schema, auto_drop_schema = False, True

    class Meta:
        app_label = "django_tenants"


class Domain(DomainMixin):
    class Meta:
        app_label = "django_tenants"


def create_tables():
    with connection.schema_editor() as editor:
        for model in Shop, Domain:
            editor.create_model(model)
    for name in "public", "acme", "bolt":
        create_tenant(name)


def create_tenant(name):
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {name}")
        cursor.execute(
            f"CREATE TABLE {name}.auth_user AS SELECT 1 AS id, '' AS password, now() AS last_login, "
            f"true AS is_superuser, '{name}' AS username, '' AS first_name, '' AS last_name, "
            "'' AS email, true AS is_staff, true AS is_active, now() AS date_joined"
        )
    if not (shop := Shop.objects.filter(schema_name=name).first()):
        (shop,) = Shop.objects.bulk_create([Shop(schema_name=name)])
        Domain.objects.create(domain=f"{name}.test", tenant=shop)


def owner():
    """Return the name of the schema whose tables a query gets."""
    return User.objects.get().username


async def async_owner():
    return (await User.objects.aget()).username


def in_schema(name, function, *args):
    with schema_context(name):
        return function(*args)
