"""Calls of ``once`` inside ``atomic()``, outside Django's test runner: ``-m shop.once_in_atomic CLASS``."""
# ruff: noqa: E402, PT027 - unittest runs these, after Django's set-up

import asyncio
import threading
import time
import unittest
import warnings
from concurrent.futures import ThreadPoolExecutor

import django

django.setup()

from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, transaction
from shop.models import Order

from effectlog import (
    ConfigurationError,
    Retry,
    RunFailed,
    StoreError,
    current_transaction,
    durable_task,
    effect,
)
from effectlog.django import enqueue, get_log

ONE_TRY = Retry(max_attempts=1)
LOCKED = "waits for a lock"
WRITTEN = "queries the table shop_order"
CURES = r".*effectlog\.django\.enqueue.*non_atomic_requests"


def mark(pk):
    order = Order.objects.get(pk=pk)
    order.charge_id = "paid"
    order.save()


@effect(key="by the ORM", in_doubt="hold")
def mark_in_effect(pk):
    mark(pk)


@effect(key="by SQL", transactional=True)
def mark_in_transaction(pk):
    current_transaction().execute("UPDATE shop_order SET charge_id = 'paid' WHERE id = %s", [pk])


@effect(key="read", transactional=True)
def read_in_transaction(pk):
    return Order.objects.get(pk=pk).cents


@durable_task(retry=ONE_TRY)
def pay(pk, how="mark"):
    globals()[how](pk)
    return pk


@durable_task(retry=ONE_TRY)
async def pay_async(pk):
    await Order.objects.filter(pk=pk).aupdate(charge_id="paid")


def by_once(pk):
    pay.once(f"inner {pk}", pk)


def by_once_in_atomic(pk):
    with transaction.atomic():
        Order.objects.get(pk=pk).save()
        by_once(pk)


def refer_to(pk):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO lines VALUES (%s)", [pk])


def outlast_two_looks(_):
    Order.objects.count()
    time.sleep(0.7)


@durable_task
def count():
    return Order.objects.count()


class Base(unittest.TestCase):
    def setUp(self):
        self.order = Order.objects.create(email="ann@example.com", cents=1)
        self.key, self.log = self.id(), get_log().sync
        self.warned = self.enterContext(warnings.catch_warnings(record=True, action="always"))

    def refused(self, problem, call):
        """Make the call in a transaction that has written the order, or on PostgreSQL has only locked it."""
        with self.assertRaisesRegex(ConfigurationError, problem + CURES), transaction.atomic():
            Order.objects.select_for_update().get(pk=self.order.pk)
            if problem != LOCKED or connection.vendor == "sqlite":
                self.order.save()
            call()

    def record(self):
        (run,) = self.log.list_runs(idempotency_key=self.key)
        return run


class SharedFile(Base):
    def test_the_write_lock_refuses_the_call_and_spares_the_key(self):
        self.refused("write lock", lambda: pay.once(self.key, self.order.pk))
        assert self.log.list_runs(idempotency_key=self.key) == []
        assert pay.once(self.key, self.order.pk) == self.order.pk

    def test_a_transaction_that_only_reads_works(self):
        connection.transaction_mode = None
        with transaction.atomic():
            assert Order.objects.count() == count.once(self.key)
        assert self.warned == []

    def test_an_async_call_does_not_need_djangos_sync_thread(self):
        async def view():
            loop = asyncio.get_running_loop()
            call = pay_async.once(self.key, self.order.pk)
            await sync_to_async(lambda: asyncio.run_coroutine_threadsafe(call, loop).result(30))()

        asyncio.run(view())
        assert self.record().state == "succeeded"


class OtherFile(Base):
    def test_a_saved_row_raises_and_spares_the_key(self):
        self.refused(WRITTEN, lambda: pay.once(self.key, self.order.pk))
        assert pay.once(self.key, self.order.pk) == self.order.pk
        assert [one.outcome for one in self.record().attempts] == ["released", "succeeded"]

    def test_a_wait_for_the_callers_lock_raises_and_spares_the_key(self):
        with self.assertRaisesRegex(ConfigurationError, "waits for .*lock" + CURES), transaction.atomic():
            Order.objects.select_for_update().get(pk=self.order.pk)
            pay.once(self.key, self.order.pk)
        assert pay.once(self.key, self.order.pk) == self.order.pk

    def test_a_created_row_raises_and_spares_the_key(self):
        with transaction.atomic(), self.assertRaisesRegex(ConfigurationError, WRITTEN + CURES):
            pay.once(self.key, Order.objects.create(cents=1).pk)
        created = Order.objects.latest("pk").pk
        assert pay.once(self.key, created) == created

    def test_a_row_that_is_missing_for_all_fails_the_run(self):
        with transaction.atomic(), self.assertRaisesRegex(RunFailed, "DoesNotExist"):
            Order.objects.select_for_update().get(pk=self.order.pk)
            pay.once(self.key, 0)

    def test_a_task_whose_call_misses_its_own_write_fails_with_the_cure(self):
        with self.assertRaisesRegex(RunFailed, WRITTEN + CURES):
            pay.once(self.key, self.order.pk, "by_once_in_atomic")
        by_once(self.order.pk)


class Postgres(OtherFile):
    def test_wherever_the_attempt_waits_no_doubt_and_no_failure_is_left(self):
        for how in "mark_in_effect", "mark_in_transaction", "by_once":
            self.refused(LOCKED, lambda how=how: pay.once(how, self.order.pk, how))
            assert pay.once(how, self.order.pk, how) == self.order.pk
        assert self.log.list_doubts() == []

    def test_log_run_of_an_async_task(self):
        keyed = pay_async.with_options(idempotency_key=self.key)
        self.refused(LOCKED, lambda: self.log.run(keyed, self.order.pk))
        self.refused(LOCKED, lambda: asyncio.run(pay_async.once(self.key, self.order.pk)))
        self.refused(WRITTEN, lambda: self.log.run(keyed, self.order.pk))
        self.log.run(keyed, self.order.pk)
        self.refused(LOCKED, lambda: async_to_sync(get_log().run)(pay, self.order.pk))

    def test_a_transactional_effects_query_leaves_no_doubt(self):
        self.refused(WRITTEN, lambda: pay.once(self.key, self.order.pk, "read_in_transaction"))
        assert self.log.list_doubts() == []
        assert pay.once(self.key, self.order.pk, "read_in_transaction") == self.order.pk

    def test_a_reference_to_a_created_row(self):
        connection.cursor().execute("CREATE TABLE lines (id bigint REFERENCES shop_order)")
        self.refused(
            "refers to a row", lambda: pay.once(self.key, Order.objects.create(cents=1).pk, "refer_to")
        )

    def test_another_request_that_waits_for_the_lock_is_no_reason(self):
        with ThreadPoolExecutor(1) as other, transaction.atomic():
            Order.objects.select_for_update().get(pk=self.order.pk)
            other.submit(lambda: mark(self.order.pk) or connection.close())
            assert pay.once(self.key, 1, "outlast_two_looks") == 1


class InAWorker(Base):
    def test_the_caller_notices_that_too(self):
        locked, begun = threading.Event(), threading.Event()

        @durable_task(name="later")
        def later(pk):
            begun.set()
            locked.wait()
            by_once(pk)

        enqueue(later.with_options(idempotency_key=self.key), self.order.pk)
        with self.log.worker(tasks=[later]):
            begun.wait()
            self.refused(LOCKED, lambda: locked.set() or later.once(self.key, self.order.pk))
        assert self.record().state == "succeeded"

    def test_a_key_that_the_transaction_has_enqueued(self):
        with self.assertRaisesRegex(StoreError, "is locked"), transaction.atomic():
            enqueue(count.with_options(idempotency_key=self.key))
            count.once(self.key)


with connection.schema_editor() as editor:
    editor.create_model(Order)
unittest.main()
