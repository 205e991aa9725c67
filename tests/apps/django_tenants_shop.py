"""A shop under django-tenants: ``python django_tenants_shop.py POSTGRES_URL``, beside the page's recipe."""

import sys
import warnings
from contextlib import closing
from functools import partial
from urllib.parse import urlsplit

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings

url = urlsplit(sys.argv[1])
server = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
SHARED = ["django_tenants", "effectlog.django", "django.contrib.contenttypes", "django.contrib.auth"]
settings.configure(
    INSTALLED_APPS=SHARED,
    SHARED_APPS=SHARED,
    TENANT_APPS=["django.contrib.auth"],
    TENANT_MODEL="effectlog.Shop",
    TENANT_DOMAIN_MODEL="effectlog.Shop",
    DATABASES={
        "default": {"ENGINE": "django_tenants.postgresql_backend", "PASSWORD": url.password or "", **server}
    },
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    EXTRA_SET_TENANT_METHOD_PATH="tenants.remember",
)
django.setup()

from django.contrib.auth.models import User  # noqa: E402
from django.contrib.contenttypes.models import ContentType  # noqa: E402
from django.db import connection, connections, transaction  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402
from tenants import InSchema  # noqa: E402

from effectlog import EffectLogWarning, EncodingError, durable_task  # noqa: E402
from effectlog.django import enqueue, get_log  # noqa: E402
from effectlog.django.project import logs  # noqa: E402


@durable_task(key="greet:{number}")
def greet(user, number):
    return user.username


@durable_task
async def greet_later(user):
    return user.username, (await User.objects.aget()).username


@durable_task(on="signed up")
def takes(value):
    pass


@durable_task(key="greet:{user.pk}")
async def greet_now(user):
    return user.username


async def view():
    """The loop's thread has a connection of its own, which stays in the public schema."""
    for call in (greet_now, partial(get_log().enqueue, greet_later), partial(get_log().emit, "signed up")):
        with pytest.raises(EncodingError, match="belongs to a tenant"):
            await call(user)
    with pytest.warns(EffectLogWarning, match="would execute in the schema 'public'"):
        await get_log().enqueue(greet_later, 1)


warnings.simplefilter("error")
with connection.cursor() as cursor:
    cursor.execute("CREATE SCHEMA acme")
    cursor.execute("CREATE TABLE django_content_type (id serial PRIMARY KEY, app_label text, model text)")
    for schema in ("public", "acme"):
        cursor.execute(
            f"CREATE TABLE {schema}.auth_user AS SELECT 1 AS id, '' AS password, now() AS last_login, "
            f"false AS is_superuser, 'of {schema}' AS username, '' AS first_name, '' AS last_name, "
            "'' AS email, false AS is_staff, true AS is_active, now() AS date_joined"
        )
shared = ContentType.objects.create(app_label="shop", model="plan")

with closing(bare := get_log().sync):
    assert greet(User.objects.get(), 1) == "of public"
    with schema_context("acme"):
        user = User.objects.get()
        for call in (
            lambda: greet(user, 2),
            lambda: bare.enqueue(takes, {"users": [user]}),
            lambda: bare.emit("signed up", user),
        ):
            with pytest.raises(
                EncodingError, match=r"auth.User 1 belongs to a tenant.*'acme'.*carry.*around="
            ):
                call()
        assert (user.username, len(bare.list_runs())) == ("of acme", 1)
        with pytest.warns(EffectLogWarning, match="would execute in the schema 'public'") as caught:
            bare.enqueue(takes, shared)
        assert [one.filename for one in caught] == [__file__]
        bare.enqueue(takes, 2)  # It warns once.
        async_to_sync(view)()

settings.EFFECTLOG = {"OPTIONS": {"around": InSchema}}
logs.clear()
log = get_log().sync
with schema_context("acme"):
    assert (greet(user, 2), user.username) == ("of acme", "of acme")
    connections.create_connection("default")  # That must not change the carried schema.
    with transaction.atomic():
        key = enqueue(greet_later, user)
public = log.enqueue(greet_later, User.objects.get())
with log.worker():
    assert log.find_run(greet_later, key).result(30) == ("of acme", "of acme")
    assert public.result(30) == ("of public", "of public")
connection.close()
log.close()
