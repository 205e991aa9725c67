"""Sends one mail while the network to PostgreSQL fails, lets a worker finish, and prints what the caller saw.

Arguments: the server's URL, the SMTP port, the caller's ``place``, what is ``lost``, and the ``outage``.
"""

import json
import sys
import warnings
from contextlib import nullcontext
from contextvars import ContextVar
from urllib.parse import urlsplit

import django
from anyio.from_thread import start_blocking_portal
from django.conf import settings
from django.core.mail import send_mail
from django.db import DatabaseError, connection, transaction
from support.proxy import Proxy

from effectlog import EffectLog, EffectLogWarning, StoreError
from effectlog.django import get_log
from effectlog.store.postgres.own_writes import durable_commit
from effectlog.store.postgres.pool import Pool

url, smtp_port, place, lost, outage = sys.argv[1:]
OUTBOX = "effectlog.django.outbox.EmailBackend"
own_ends = ContextVar("own_ends")
"""Both ends of the connection that the proxy's task forwards."""


class Network(Proxy):
    """Goes down with the commit that it loses. A short outage ends after three refused connections."""

    down, refused = False, 0

    def go_down(self, spared=()):
        self.down = True
        if outage == "long":  # Not earlier, or a busy machine would look like an outage.
            durable_commit.FIND_OUT = 0.2
            set_patience(0.2)
        for writer in self._writers:
            if writer not in spared:
                writer.transport.abort()

    def _commits(self, data):
        commits = super()._commits(data) or b"COMMIT\0" in data  # The second is Django's.
        if commits and self.lose:
            self.go_down(spared=own_ends.get())
        return commits

    async def _to_server(self, number, client_in, client_out, server_out, doomed):
        own_ends.set((client_out, server_out))
        await super()._to_server(number, client_in, client_out, server_out, doomed)

    async def _serve(self, client_in, client_out):
        if self.down and (outage == "long" or self.refused < 3):
            self.refused += 1
            client_out.transport.abort()
        else:
            await super()._serve(client_in, client_out)


def set_patience(seconds):
    for pool in vars(log._engine.store).values():
        if isinstance(pool, Pool):
            pool.patience = seconds


def configure(proxied):
    parts = urlsplit(proxied)
    server = {"NAME": parts.path[1:], "USER": parts.username, "HOST": parts.hostname, "PORT": parts.port}
    database = {"ENGINE": "django.db.backends.postgresql", **server}
    given = {"EMAIL_BACKEND": OUTBOX, "EMAIL_HOST": "127.0.0.1", "EMAIL_PORT": int(smtp_port)}
    if django.VERSION >= (6, 1):
        options = {"host": "127.0.0.1", "port": int(smtp_port)}
        given = {"MAILERS": {"default": {"BACKEND": OUTBOX, "OPTIONS": options}}}
    if place == "separate store":
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        given["EFFECTLOG"] = {"STORE": proxied}
    given["SECRET_KEY"] = "for error reports"
    settings.configure(INSTALLED_APPS=["effectlog.django"], DATABASES={"default": database}, **given)
    django.setup()


def view():
    with nullcontext() if place == "autocommit" else transaction.atomic():
        if lost == "connection":
            portal.call(network.go_down)
        else:
            network.lose = lost
        return send_mail("Welcome", "Hello.", "shop@example.com", ["ann@example.com"])


network = Network(url)
with start_blocking_portal() as portal, portal.wrap_async_context_manager(network.running()) as proxied:
    configure(proxied)
    log = get_log()
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("ignore", ".*waits for a worker")
        try:
            result = view()
        except (StoreError, DatabaseError) as error:
            result = type(error).__name__
    assert network.down
    network.down = False
    set_patience(30)
    connection.close()
    log.sync.close()

with EffectLog(url) as direct, direct.sync.worker():
    keys = [run.idempotency_key for run in direct.sync.list_runs()]
    for key in keys:
        assert direct.sync.find_run("effectlog.outbox", key).result(60) == 1
warned = "\n".join(str(one.message) for one in caught if one.category is EffectLogWarning)
print(json.dumps({"result": result, "warned": warned, "keys": keys}))
