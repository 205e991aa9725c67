"""A task queries what its caller has written: ``-m shop.written_tables CLASS``, or Django's test runner."""
# ruff: noqa: E402, PT027 - unittest runs these, after Django's set-up

import unittest
import warnings
from contextlib import nullcontext, suppress
from functools import partial
from unittest import mock

import django

django.setup()

from asgiref.sync import async_to_sync
from django import test
from django.contrib import admin
from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.db import connection, models, transaction
from django.http import HttpResponse
from django.urls import path
from mptt.models import MPTTModel, TreeForeignKey
from shop.models import Order

from effectlog import (
    Applied,
    ConfigurationError,
    EffectLogWarning,
    NotApplied,
    RunHeld,
    durable_task,
    effect,
    operation_id,
)
from effectlog.django import enqueue, get_log
from effectlog.django.testing import temporary_log

SENT = []
STOPPED = "queries the table shop_order.*on_commit.*Keep its run key"


class Shelf(MPTTModel):
    parent = TreeForeignKey("self", models.CASCADE, null=True, related_name="children")

    class Meta:
        app_label = "shop"


@effect(key="{what}", in_doubt="hold")
def send(what, value):
    SENT.append((what, value))


@durable_task(retry="caller")
def ship(pk):
    send("parcel", pk)


@durable_task(retry="caller")
def bill(pk):
    send("charge", pk)
    with suppress(Exception):  # A handler must not take the stop for a missing order.
        send("invoice", Order.objects.get(pk=pk).cents)


@durable_task
def count(model):
    return globals()[model].objects.count()


def check_out(request, pk):
    Order.objects.filter(pk=pk).update(cents=50)
    call = partial(globals()[request.GET["task"]].once, request.GET["key"], pk)
    transaction.on_commit(call) if "later" in request.GET else call()
    return HttpResponse()


class OrderAdmin(admin.ModelAdmin):
    def save_model(self, request, obj, form, change):
        super().save_model(request, obj, form, change)
        check_out(request, obj.pk)


site = admin.AdminSite()
site.register(Order, OrderAdmin)
urlpatterns = [path("<int:pk>", check_out), path("admin/", site.urls)]


class Cases:
    def setUp(self):
        SENT.clear()
        self.order = Order.objects.create(email="ann@example.com", cents=80)
        self.pk, self.key, self.log = self.order.pk, self.id(), get_log().sync
        self.caught = self.enterContext(warnings.catch_warnings(record=True, action="always"))
        self.enterContext(test.override_settings(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["testserver"]))
        self.enterContext(mock.patch("effectlog.django.open_transaction._TIME_TO_COMMIT", 0))
        self.browser = test.Client()

    def tearDown(self):
        assert [str(one.message) for one in self.caught if one.category is EffectLogWarning] == []

    def commits(self):
        return nullcontext()

    def stopped(self, call, text=STOPPED):
        with self.assertRaisesRegex(ConfigurationError, text), transaction.atomic():
            Order.objects.filter(pk=self.pk).update(cents=50)
            call()

    def sender(self, function, **options):
        return durable_task(name=self.key, retry="caller")(
            effect(key="charge", name=self.key, **options)(function)
        )

    def cents(self):
        return Order.objects.get(pk=self.pk).cents

    def obey(self, post):
        with self.assertRaisesRegex(ConfigurationError, STOPPED):
            post(f"task=bill&key={self.key}")
        assert (SENT, self.cents()) == ([("charge", self.pk)], 80)
        with self.commits():
            post(f"task=bill&key={self.key}&later")
        assert [("charge", self.pk), ("invoice", 50)] == SENT
        assert [run.state for run in self.log.list_runs(idempotency_key=self.key)] == ["succeeded"]

    def test_a_view_under_atomic_requests_obeys_and_charges_once(self):
        self.enterContext(mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        self.obey(lambda query: self.browser.post(f"/{self.pk}?{query}"))

    def test_so_does_the_admin(self):
        self.browser.force_login(User.objects.create_superuser(self.key[-40:]))
        form = {"email": "ann@example.com", "cents": 50}
        self.obey(lambda query: self.browser.post(f"/admin/shop/order/{self.pk}/change/?{query}", form))

    def test_an_enqueue_with_the_same_key_charges_once(self):
        self.stopped(lambda: bill.once(self.key, self.pk))
        with self.commits(), transaction.atomic():
            Order.objects.filter(pk=self.pk).update(cents=50)
            enqueue(bill.with_options(idempotency_key=self.key), self.pk)
        with self.log.worker(tasks=[bill]):
            self.log.find_run(bill, self.key).result(30)
        assert [("charge", self.pk), ("invoice", 50)] == SENT

    def test_a_write_alone_stops_nothing_so_a_paid_order_is_saved_and_shipped(self):
        self.enterContext(mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        self.browser.post(f"/{self.pk}?task=ship&key={self.key}")
        assert (SENT, self.cents()) == ([("parcel", self.pk)], 50)

    def test_a_query_of_another_table_or_of_a_locked_row_goes_on(self):
        with transaction.atomic():
            Order.objects.select_for_update().get(pk=self.pk)
            Group.objects.create(name=self.key)
            assert count.once(self.key, "Order") == Order.objects.count()
            assert count.once(f"{self.key} shelves", "Shelf") == Shelf.objects.count()

    def test_an_earlier_transactions_write_is_forgotten(self):
        with transaction.atomic():
            self.order.save()
        with transaction.atomic():
            Group.objects.create(name=self.key)
            assert count.once(self.key, "Order") == Order.objects.count()

    def test_an_async_task_on_its_callers_connection_sees_the_write(self):
        @durable_task(name=self.key)
        async def read(pk):
            return (await Order.objects.aget(pk=pk)).cents

        with transaction.atomic():
            Order.objects.filter(pk=self.pk).update(cents=50)
            assert async_to_sync(read.once)(self.key, self.pk) == 50

    def test_a_tree_that_raw_sql_has_changed(self):
        @durable_task(name=self.key)
        def below(pk):
            return Shelf.objects.get(pk=pk).get_descendant_count()

        root, other = Shelf.objects.create(), Shelf.objects.create()
        with self.assertRaisesRegex(ConfigurationError, "the table shop_shelf"), transaction.atomic():
            other.move_to(root)
            below.once(self.key, root.pk)
        root, other = Shelf.objects.get(pk=root.pk), Shelf.objects.get(pk=other.pk)
        other.move_to(root)
        assert below.once(self.key, root.pk) == 1

    def test_a_sender_may_read_a_tree_through_an_ignored_node(self):
        @durable_task(key=self.key, name=self.key, retry="caller", ignore="shelf")
        @effect(key="list", name=self.key, in_doubt="hold")
        def publish(shelf):
            SENT.append(len(shelf.get_children()))

        Shelf.objects.create(parent=(root := Shelf.objects.create()))
        with transaction.atomic():
            publish(Shelf.objects.get(pk=root.pk))
        assert SENT == [1]

    def test_an_effect_that_reads_first_sends_once_after_a_resolution(self):
        charge = self.sender(lambda pk: SENT.append(self.cents()), in_doubt="hold")
        self.stopped(lambda: charge.once(self.key, self.pk), "'charge' was stopped at that query.*resolve it")
        self.resolve(charge, NotApplied())
        assert SENT == [80]

    def test_an_effect_without_a_policy_that_has_sent_is_not_sent_again(self):
        charge = self.sender(lambda pk: SENT.append(pk) or self.cents())
        self.stopped(lambda: charge.once(self.key, self.pk))
        self.resolve(charge, Applied(80))
        assert [self.pk] == SENT

    def resolve(self, charge, outcome):
        with self.assertRaises(RunHeld) as held:
            charge.once(self.key, self.pk)
        self.log.resolve(held.exception.run_id, "charge", outcome, by="ann")
        charge.once(self.key, self.pk)

    def test_an_effect_with_an_idempotency_key_needs_no_person(self):
        charge = self.sender(lambda pk: SENT.append((operation_id(), self.cents())[1]))
        self.stopped(lambda: charge.once(self.key, self.pk))
        charge.once(self.key, self.pk)
        assert SENT == [80]

    def test_an_effect_that_sends_and_saves_leaves_no_doubt(self):
        def function(pk):
            SENT.append(pk)
            Order.objects.filter(pk=pk).update(charge_id="ch_1")

        charge = self.sender(function, in_doubt="hold")
        self.stopped(lambda: charge.once(self.key, self.pk))
        charge.once(self.key, self.pk)
        assert [self.pk] == SENT


class Sqlite(Cases, unittest.TestCase): ...


class Postgres(Cases, unittest.TestCase):
    def test_a_task_may_add_rows_to_the_same_table(self):
        @durable_task(name=self.key)
        def add():
            Order.objects.create(cents=1)
            Order.objects.bulk_create([Order(cents=2), Order(cents=3)])

        with transaction.atomic():
            self.order.save()
            add.once(self.key)


class InATest(Cases, test.TestCase):
    def commits(self):
        return self.captureOnCommitCallbacks(execute=True)

    def test_an_enqueue_with_the_same_key_charges_once(self):
        self.log = self.enterContext(temporary_log()).sync  # Only its worker sees the test's rows.
        super().test_an_enqueue_with_the_same_key_charges_once()

    def test_what_a_task_has_written_is_not_its_callers(self):
        @durable_task(name=self.key)
        def add():
            Order.objects.create(cents=1)

        with transaction.atomic():
            add.once(self.key)
            assert count.once(self.key, "Order") == 2


class WithCommits(test.TransactionTestCase):
    def test_an_earlier_transactions_write_is_forgotten(self):
        with transaction.atomic():
            Order.objects.create(cents=1)
        with transaction.atomic():
            Group.objects.create(name="staff")
            assert count.once("orders", "Order") == 1
            with self.assertRaisesRegex(ConfigurationError, "the table auth_group"):
                count.once("groups", "Group")


if __name__ == "__main__":
    call_command("migrate", run_syncdb=True, verbosity=0)
    unittest.main()
