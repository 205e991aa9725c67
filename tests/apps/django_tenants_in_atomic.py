"""Tenants' tables share their names: ``python django_tenants_in_atomic.py POSTGRES_URL``."""

import sys
from contextlib import closing
from urllib.parse import urlsplit

import django
import pytest
from django.conf import settings

url = urlsplit(sys.argv[1])
server = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
SHARED = ["django_tenants", "effectlog.django", "django.contrib.contenttypes"]
settings.configure(
    INSTALLED_APPS=[*SHARED, "django.contrib.auth"],
    SHARED_APPS=SHARED,
    TENANT_APPS=["django.contrib.auth"],
    TENANT_MODEL="effectlog.Shop",
    TENANT_DOMAIN_MODEL="effectlog.Shop",
    DATABASES={
        "default": {"ENGINE": "django_tenants.postgresql_backend", "PASSWORD": url.password or "", **server}
    },
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
)
django.setup()

from django.contrib.auth.models import Group  # noqa: E402
from django.db import connection, transaction  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402

from effectlog import ConfigurationError, durable_task  # noqa: E402
from effectlog.django import get_log  # noqa: E402


@durable_task
def count(schema):
    with schema_context(schema):
        return Group.objects.count()


with connection.cursor() as cursor:
    for name in ("acme", "bolt"):
        cursor.execute(f"CREATE SCHEMA {name} CREATE TABLE auth_group (id serial, name text)")

with closing(get_log().sync), closing(connection):
    with transaction.atomic():
        with schema_context("acme"):
            Group.objects.create(name="staff")
        assert count.once("bolt", "bolt") == 0
        with pytest.raises(ConfigurationError, match="queries the table auth_group"):
            count.once("acme", "acme")
    assert count.once("acme", "acme") == 1
