"""Checks of Django's rows as arguments and results: ``python django_rows.py FOLDER [POSTGRES_URL]``."""

# ruff: noqa: DJ008, PT027
from __future__ import annotations

import asyncio
import copy
import dataclasses
import json
import pickle
import sys
import tempfile
import time
import unittest
import uuid
from decimal import Decimal
from functools import cached_property
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

import django
from django.conf import settings

FOLDER, *SERVER = sys.argv[1:]
MAIN: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER}/main.db"}
for url in map(urlsplit, SERVER):
    MAIN = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "USER": url.username}
    MAIN |= {"HOST": url.hostname, "PORT": url.port, "PASSWORD": url.password or ""}
settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    DATABASES={
        "default": MAIN,
        "replica": MAIN | {"TEST": {"MIRROR": "default"}},
        "archive": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER}/archive.db"},
    },
    MEDIA_ROOT=FOLDER,
    USE_TZ=True,
)
django.setup()

from django.core.files.base import ContentFile  # noqa: E402
from django.db import connection, connections, models  # noqa: E402
from django.template import Context, Engine  # noqa: E402
from django.test.utils import CaptureQueriesContext  # noqa: E402
from django.utils.functional import SimpleLazyObject  # noqa: E402

from effectlog import EffectLog, EffectLogWarning, EncodingError, Retry, RunFailed, durable_task, effect  # noqa: E402
from effectlog.codec import JsonCodec, convert, fingerprint, register  # noqa: E402
from effectlog.codec.orm_rows import check_saved, load, off_loop, refresh, rows_in  # noqa: E402


class Base(models.Model):
    id: Any = models.AutoField(primary_key=True)

    class Meta:
        abstract = True
        app_label = "effectlog"


class Customer(Base):
    name = models.CharField(max_length=20, default="Ann")


class Tracker:
    """Keeps its instance, as the field trackers of libraries do."""

    def __init__(self, row: Any) -> None:
        self.row, self.cents = row, vars(row).get("cents")

    def changed(self) -> bool:
        return bool(self.row.cents != self.cents)


class Visible(models.Manager):
    def get_queryset(self) -> Any:
        return super().get_queryset().exclude(status="hidden")


class Order(Base):
    cents = models.IntegerField(default=100)
    status = models.CharField(max_length=20, default="new")
    customer = models.ForeignKey(Customer, models.CASCADE, null=True)
    price = models.DecimalField(max_digits=8, decimal_places=2, default=0)
    due = models.DateField(null=True)
    data = models.JSONField(default=dict)
    scan = models.FileField(null=True)
    blob = models.BinaryField(default=b"x")
    touched = models.DateTimeField(auto_now=True)
    rank = models.IntegerField(db_default=3)
    twice = models.GeneratedField(
        expression=models.F("cents") * 2, output_field=models.IntegerField(), db_persist=True
    )

    objects = Visible()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.first_status, self.coupon = self.status, None

    def __str__(self) -> str:
        return f"order of {self.cents}"

    @classmethod
    def from_db(cls, *args: Any, **kwargs: Any) -> Any:
        row = super().from_db(*args, **kwargs)
        row.was_read = True
        return row

    @cached_property
    def euros(self) -> float:
        return self.cents / 100


def track(instance: Any, **_: Any) -> None:
    instance.tracker = Tracker(instance)


models.signals.post_init.connect(track, Order)


class Rush(Order):
    class Meta(Base.Meta):
        proxy = True


class Shaped(models.Manager):
    def get_queryset(self) -> Any:
        return self.model.shape(super().get_queryset())


class Report(Order):
    rows = Shaped()

    class Meta(Base.Meta):
        proxy = True

    @staticmethod
    def shape(rows: Any) -> Any:
        rows = rows.select_related("customer").prefetch_related("line_set").defer("data")
        return rows.extra({"one": "1"}).annotate(lines=models.Count("line"), gross=models.F("cents") + 19)


class Gift(Order):
    card = models.CharField(max_length=20, default="Love")

    class Meta(Base.Meta):
        pass


class Line(Base):
    order = models.ForeignKey(Order, models.CASCADE)


class Ticket(Base):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)


TABLES = [Customer, Order, Gift, Line, Ticket]
if hasattr(models, "CompositePrimaryKey"):

    class Seat(models.Model):
        pk = models.CompositePrimaryKey("day", "number")
        day = models.DateField()
        number = models.IntegerField()
        name = models.CharField(max_length=20, default="Ann")

        class Meta:
            app_label = "effectlog"

    TABLES.append(Seat)


@dataclasses.dataclass
class Basket:
    orders: list[Order]


class Box:
    def __init__(self, row: Any) -> None:
        self.row = row


register(Box, encode=lambda box: box.row, decode=Box)
codec, sent = JsonCodec(), []
TWICE = Retry(max_attempts=2, delay=0.0)


def stored(value: Any) -> Any:
    return codec.decode(codec.encode(value))


def queries() -> CaptureQueriesContext:
    return CaptureQueriesContext(connection)


class Rows(unittest.TestCase):
    def test_decoding_and_fingerprints_make_no_query_and_the_first_use_makes_one(self) -> None:
        order = Order.objects.create(status="hidden")
        with queries() as made:
            row = stored({"a": [Basket([order])]})["a"][0].orders[0]
            assert (type(row), row, hash(row), row.id) == (Order, order, hash(order), order.pk)
            assert (fingerprint(row), codec.encode(row)) == (fingerprint(order), codec.encode(order))
            assert Line(order=row).order_id == order.pk
            check_saved("pay", {"order": row})
            assert not made
            assert (row.cents, row.status, row.first_status, row.was_read) == (100, "hidden", "hidden", True)
            assert len(made) == 1

    def test_the_stored_form_stays(self) -> None:
        customer = Customer.objects.create(pk=7007)
        form = b'{"model":"effectlog.Customer","db":"default","pk":7007}'
        assert codec.encode(customer) == b'{"!":"custom","c":"django.db.models.base:Model","v":%b}' % form
        assert convert(7007, Customer).name == convert(json.loads(form), Customer).name == "Ann"

    def test_a_row_that_is_not_loaded_serves_as_the_row_did(self) -> None:
        order = Order.objects.create()
        line = Line.objects.create(order=stored(order))
        assert list(Line.objects.filter(order=stored(order))) == list(stored(order).line_set.all()) == [line]
        page = Engine().from_string("{{ row.delete }}{{ row.cents }} {{ row }}")
        assert page.render(Context({"row": stored(order)})) == "100 order of 100"
        assert copy.copy(stored(order)).cents == pickle.loads(pickle.dumps(stored(order))).cents == 100
        row = stored(order)
        row.cents = 80
        assert (row.status, row.cents, row.tracker.changed()) == ("new", 80, True)
        row = stored(order)
        row.cents = 70
        row.save()
        assert (Order.objects.get(pk=order.pk).cents, row.tracker.cents) == (70, 100)
        row = stored(order)
        row.cents = 60
        row.refresh_from_db(fields=["cents"])
        assert row.cents == 70

    def test_proxies_children_and_other_keys_come_back(self) -> None:
        rows = [Rush.objects.create(), Gift.objects.create(), Ticket.objects.create(id=str(uuid.uuid4()))]
        if hasattr(models, "CompositePrimaryKey"):
            rows.append(Seat.objects.create(day="2030-01-02", number=4))
        for row in rows:
            again, read = stored(row), type(row).objects.get(pk=row.pk)
            assert (type(again), again, fingerprint(again)) == (type(row), read, fingerprint(read))
            assert fingerprint(row) == fingerprint(read)
            check_saved("pay", {"row": row})
            for field in row._meta.concrete_fields:
                assert getattr(again, field.attname) == getattr(read, field.attname)
            again.delete()
            assert fingerprint(again) == fingerprint(read)

    def test_a_row_keeps_its_database_and_a_replica_is_its_primary(self) -> None:
        here = Customer.objects.create(name="here")
        there = Customer.objects.using("archive").create(pk=here.pk, name="there")
        assert (stored(there).name, stored(here).name) == ("there", "here")
        assert fingerprint(there) != fingerprint(here)
        assert fingerprint(Customer.objects.using("replica").get(pk=here.pk)) == fingerprint(here)

    def test_a_lazy_object_counts_as_its_row(self) -> None:
        pk = Customer.objects.create().pk
        user = SimpleLazyObject(lambda: Customer.objects.get(pk=pk))
        (row,) = rows_in([user, user])
        assert (type(row), type(stored(user)), fingerprint(user)) == (Customer, Customer, fingerprint(row))

    def test_unsaved_rows_and_queries_are_refused_with_a_cure_that_works(self) -> None:
        for row in (Order(), Ticket()):
            with self.assertRaisesRegex(EncodingError, r"call its `save\(\)` first"):
                fingerprint(row)
            row.save()
            assert stored(row) == row
        order = Order.objects.create()
        line = Line.objects.create(order=order)
        with queries() as made:
            with self.assertRaisesRegex(EncodingError, r"list\(queryset\)"):
                codec.encode(Line.objects.all())
            with self.assertRaisesRegex(EncodingError, r"list\(manager.all\(\)\)"):
                codec.encode(order.line_set)
        assert (len(made), stored(list(order.line_set.all()))) == (0, [line])

    def test_many_rows_load_in_few_queries_and_a_deleted_one_raises_only_at_use(self) -> None:
        made = [Customer.objects.create(name=str(number)) for number in range(250)]
        gone, *rows, twin = stored([*made, made[1]])
        made[0].delete()
        with queries() as asked:
            load([gone, *rows, twin])
            assert [row.name for row in rows] == [row.name for row in made[1:]]
            twin.name = "changed"
        assert (len(asked), rows[0].name) == (3, "1")
        for use in (lambda: gone.name, gone.save):
            with self.assertRaisesRegex(Customer.DoesNotExist, f"Customer {gone.pk} was deleted"):
                use()

    def test_async_code_reads_the_fields(self) -> None:
        order = Order.objects.create()

        async def read() -> None:
            loaded = stored(order)
            await off_loop(load, [loaded])
            assert (loaded.first_status, stored(order).cents) == ("new", 100)
            await off_loop(connections.close_all)

        asyncio.run(read())

    def test_refresh_renews_fields_trackers_caches_and_related_rows(self) -> None:
        customer, gone = Customer.objects.create(), Customer.objects.create()
        order = Order.objects.create(customer=customer)
        order.note = order.euros
        Order.objects.filter(pk=order.pk).update(cents=50, status="paid")
        Customer.objects.filter(pk=customer.pk).update(name="Bea")
        Customer.objects.filter(pk=gone.pk).delete()
        refresh([order, gone])
        assert (order.cents, order.euros, order.first_status, order.note) == (50, 0.5, "paid", 1.0)
        assert (order.tracker.changed(), customer.name, gone.name) == (False, "Bea", "Ann")
        order.cents = 40
        assert order.tracker.changed()


class Unsaved(unittest.TestCase):
    def refused(self, row: Any, text: str) -> None:
        with self.assertRaisesRegex(EncodingError, f"task pay .* argument 'orders' .*{text}"):
            check_saved("pay", {"cents": 1, "orders": [row]})

    def test_what_was_saved_in_another_form_is_no_change(self) -> None:
        order = Order.objects.create(cents="5", price=Decimal("1.004"), due="2030-01-02", data={1: (2,)})
        Order.objects.get(pk=order.pk).save()  # Only ``touched`` changes.
        check_saved("pay", {"order": order})
        order.cents, order.price = 6, 1.5
        order.scan.save("scan.txt", ContentFile(b"a"))
        assert order.euros == 0.06
        check_saved("pay", {"order": order})
        partly = Order.objects.defer("data").prefetch_related("line_set").get(pk=order.pk)
        check_saved("pay", {"order": partly})
        assert partly.get_deferred_fields() == {"data"}

    def test_each_changed_field_is_named_and_both_cures_work(self) -> None:
        changes = {"cents": 80, "price": Decimal("0.01"), "due": "2030-01-02", "data": {"a": 1}, "blob": b"y"}
        for name, value in (changes | {"customer": Customer.objects.create()}).items():
            for cure in (Order.save, Order.refresh_from_db):
                order = Order.objects.create()
                setattr(order, name, value)
                self.refused(
                    order, rf"Order {order.pk} differs from it in {name}\. [^.]*refresh_from_db\(\)\. .*save"
                )
                cure(order)
                check_saved("pay", {"order": order})

    def test_a_new_file_with_the_old_name_an_expression_and_nonsense_are_changes(self) -> None:
        order = Order.objects.create(scan=ContentFile(b"a", "same.txt"))
        order.scan, order.cents, order.due = ContentFile(b"b", order.scan.name), models.F("cents") + 1, "soon"
        self.refused(order, "in cents, due, scan")
        order.due = None
        order.save()
        order.refresh_from_db()
        check_saved("pay", {"order": order})

    def test_a_related_row_s_change_and_a_row_that_is_gone(self) -> None:
        order = Order.objects.create(customer=Customer.objects.create())
        order.customer.name = "Bea"
        self.refused(order, r"the related effectlog.Customer \d+ differs from it in name")
        self.refused(Box(order.customer), "differs from it in name")
        Order.objects.filter(pk=order.pk).delete()
        self.refused(order, "is not there any more")

    def test_the_advised_row_is_accepted_whatever_the_default_manager_does(self) -> None:
        pk = Line.objects.create(order=Order.objects.create()).order_id
        for shape in (
            Report.shape,
            lambda rows: rows.filter(status="new").annotate(gross=models.F("cents")),
            lambda rows: rows.annotate(luck=models.functions.Random()),
            lambda rows: rows.prefetch_related(models.Prefetch("line_set", to_attr="lines")),
            lambda rows: rows.prefetch_related(models.Prefetch("line_set", Line.objects.filter(pk=-1))),
        ):
            with mock.patch.object(Report, "shape", shape):
                self.refused(Report.rows.get(pk=pk), r"as Report\._base_manager\.get\(pk=")
                check_saved("pay", {"order": Report._base_manager.get(pk=pk)})

    def test_what_is_not_a_field_is_not_lost_silently(self) -> None:
        line = Line.objects.create(order=Order.objects.create())
        mine = Order.objects.filter(pk=line.order_id)
        self.refused(mine.annotate(zero=models.Value(0)).get(), "would lose zero")
        none = models.Prefetch("line_set", Line.objects.filter(pk=-1))
        self.refused(mine.prefetch_related(none).get(), "would lose its prefetched line_set")
        order = mine.get()
        order.coupon, order._new_files = "HALF", []
        self.refused(order, "would lose coupon, which")
        del order.coupon
        order._silent = True
        with self.assertWarnsRegex(EffectLogWarning, "without the attribute _silent;"):
            check_saved("pay", {"order": order})
        check_saved("pay", {"order": Order.objects.get(pk=order.pk)})


@effect(key="refund:{order.pk}")
def refund(order: Order) -> None:
    sent.append(("refund", order.cents))


@effect(key="charge:{order.id}", undo=refund)
def charge(order: Order) -> Line:
    sent.append(("charge", order.cents))
    return Line.objects.create(order=order)


@effect(key="remove:{order.pk}")
def remove(order: Order) -> None:
    order.delete()


@effect(key="tell:{order.pk}:{order.id}")
def tell(order: Order) -> None:
    sent.append("told")


@effect(key="pay:{order.pk}", approval="Pay {order.cents} for {order}?")
def pay_out(order: Order) -> None:
    sent.append(order.cents)


@effect(key="find:{pk}")
async def find(pk: int) -> Order:
    sent.append("found")
    return await Order.objects.aget(pk=pk)


def fail_once() -> None:
    if "failed" not in sent:
        sent.append("failed")
        raise ConnectionError


@durable_task(retry=TWICE)
def pay(order: Order) -> tuple[Order, Line]:
    sent.append(order.status)
    line = charge(order)
    order.status = "paid"
    order.save()
    fail_once()
    return order, line


@durable_task(retry=TWICE)
def close(order: Order, in_effect: bool) -> None:
    charge(order)
    remove(order) if in_effect else order.delete()
    tell(order)
    fail_once()


@durable_task(retry=TWICE)
async def compare(order: Order) -> list[int]:
    sent.append(cents := [order.cents, (await find(order.pk)).cents])
    fail_once()
    return cents


@durable_task(retry=Retry(max_attempts=1))
def give_up(order: Order) -> None:
    charge(order)
    raise ConnectionError


@durable_task(retry=Retry(max_attempts=1))
def ask(order: Order) -> None:
    pay_out(order)


class Runs(unittest.TestCase):
    def setUp(self) -> None:
        sent.clear()
        self.order = Order.objects.create()
        self.log = self.enterContext(EffectLog(f"{tempfile.mkdtemp(dir=FOLDER)}/runs.db")).sync

    def test_each_attempt_loads_the_row_anew(self) -> None:
        order, line = self.log.run(pay, self.order)
        assert sent == ["new", ("charge", 100), "failed", "paid"]
        assert (order.status, line.order) == ("paid", self.order)

    def test_a_deleted_row_replays(self) -> None:
        for in_effect in (False, True):
            sent.clear()
            with self.log.worker():
                self.log.enqueue(close, Order.objects.create(), in_effect).result(30)
            assert sent == [("charge", 100), "told", "failed"]

    def test_an_async_body_reads_its_argument_and_a_replayed_result(self) -> None:
        with self.log.worker():
            assert self.log.enqueue(compare, self.order).result(30) == [100, 100]
        assert sent == ["found", [100, 100], "failed", [100, 100]]

    def test_an_undo_gets_the_row(self) -> None:
        with self.log.worker():
            run = self.log.enqueue(give_up, self.order)
            with self.assertRaises(RunFailed):
                run.result(30)
            run.undo(by="ann").result(30)
        assert sent == [("charge", 100), ("refund", 100)]

    def question(self, run: Any) -> Any:
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            record = run.record()
            if record.state == "held" and (found := [one for one in record.questions if one.open]):
                return found[0]
            time.sleep(0.01)
        raise TimeoutError(record)

    def test_a_changed_field_needs_a_new_approval(self) -> None:
        with self.log.worker():
            run = self.log.enqueue(ask, self.order)
            first = self.question(run)
            assert (first.text, first.not_shown) == ('Pay "100" for "order of 100"?', ("order",))
            Order.objects.filter(pk=self.order.pk).update(cents=9999)
            self.log.approve(run.id, first.effect_key, by="ann")
            second = self.question(run)
            assert (second.text, sent) == ('Pay "9999" for "order of 9999"?', [])
            Order.objects.filter(pk=self.order.pk).update(status="not shown")
            self.log.approve(run.id, second.effect_key, by="ann", question=second.id)
            run.result(30)
        assert sent == [9999]


if __name__ == "__main__":
    for alias in ("default", "archive"):
        with connections[alias].schema_editor() as editor:
            for model in TABLES:
                editor.create_model(model)
    try:
        unittest.main(argv=sys.argv[:1], warnings="error")
    finally:
        connections.close_all()
