"""A shop whose router reads from replicas: ``python django_replica.py STEP``, in the databases' folder."""

# ruff: noqa: DJ008
import random
import shutil
import sys
from pathlib import Path

import django
from django.conf import settings

REPLICAS = sys.argv[2:] or ["replica"]


class Router:
    def db_for_read(self, model, **hints):
        return random.choice(REPLICAS)

    def db_for_write(self, model, **hints):
        return "default"


class WritesOnly:
    db_for_write = Router.db_for_write


class ByField:
    def db_for_write(self, model, instance=None, **hints):
        return instance and instance.state and "default"


settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    DATABASES={
        name: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{name}.db"}
        for name in ("default", "archive", *REPLICAS)
    },
    DATABASE_ROUTERS=[Router()],
    EFFECTLOG={"STORE": "store.db"},
)
django.setup()

from django.db import connections, models, router  # noqa: E402

from effectlog import EncodingError, Retry, durable_task, effect  # noqa: E402
from effectlog.codec import JsonCodec, fingerprint  # noqa: E402
from effectlog.django import enqueue, get_log  # noqa: E402


class Order(models.Model):
    id = models.AutoField(primary_key=True)
    state = models.TextField(default="paid")

    class Meta:
        app_label = "effectlog"


@durable_task(name="ship")
def ship(order):
    return order.state


@effect(key="charge", name="charge")
def charge(orders):
    print("charged")


@effect(key="refund", name="refund", approval="Refund?")
def refund(order):
    print("refunded")


@durable_task(name="fulfil", retry=Retry(max_attempts=1))
def fulfil(order):
    charge([order, Order.objects.get(), Order.objects.using("default").get()])
    enqueue(ship, Order.objects.get())
    refund(Order.objects.get())


def replicate():
    connections.close_all()
    for name in REPLICAS:
        shutil.copy("default.db", f"{name}.db")


def lagging():
    run = log.enqueue(ship, read := Order.objects.get())
    Order.objects.update(state="cancelled")
    with log.worker():
        assert run.result(30) == "cancelled"
    assert {fingerprint(Order.objects.using(name).get()) for name in (*REPLICAS, "default")} == {
        fingerprint(read)
    }
    try:
        log.enqueue(ship, read)
    except EncodingError as error:
        print(error)
    read.refresh_from_db(using="default")
    log.enqueue(ship, read)
    archived = Order.objects.using("archive").get()
    assert (stored(archived).state, fingerprint(archived) != fingerprint(read)) == ("archived", True)
    router.routers.insert(0, ByField())  # It reads a field of a row that has yet to be loaded.
    assert stored(read).state == "cancelled"
    router.routers[:] = [WritesOnly()]
    assert stored(archived).state == "archived"


def stored(row):
    return JsonCodec().decode(JsonCodec().encode(row))


def begin():
    log.enqueue(ship.with_options(idempotency_key="early"), Order.objects.get())
    run = log.enqueue(fulfil.with_options(idempotency_key="order"), Order.objects.get())
    with log.worker(tasks=[fulfil]):
        while run.record().state != "held":
            assert not run.record().state.ended
    Order.objects.update(state="cancelled")


def resume():
    run = log.enqueue(fulfil.with_options(idempotency_key="order"), Order.objects.get())
    assert not run.created
    log.approve(run.id, "refund", by="ann")
    with log.worker():
        run.result(30)
        assert log.find_run(ship, "early").result(30) == "cancelled"
    assert len(log.list_runs(parent_id=run.id)) == 1


if not Path("default.db").exists():
    for alias, state in (("default", "paid"), ("archive", "archived")):
        with connections[alias].schema_editor() as editor:
            editor.create_model(Order)
        Order.objects.using(alias).create(state=state)
    replicate()
log = get_log().sync
globals()[sys.argv[1]]()
