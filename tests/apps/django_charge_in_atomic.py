"""A sender's plain call inside ``atomic()``: ``-m shop.charge_in_atomic CLASS``, or Django's test runner."""
# ruff: noqa: E402, PT027 - unittest runs these, after Django's set-up

import unittest
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import django

django.setup()

from unittest import mock

from asgiref.sync import async_to_sync
from django import test
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from shop.models import Order

from effectlog import ConfigurationError, EffectLogWarning, durable_task, effect, operation_id
from effectlog.django import get_log
from effectlog.django.testing import temporary_log

SENT = []


class Declined(Exception): ...


class Payable(Order):
    class Meta:
        app_label, proxy = "shop", True

    @durable_task(key="order:{self.pk}", retry="caller", ignore=["self", "card"])
    @effect(key="charge", in_doubt="hold", final=Declined)
    def pay(self, card):
        SENT.append((card, self.email))
        if card == "empty":
            raise Declined
        return f"ch_{card}"

    @classmethod
    @durable_task(key="order:{pk}", retry="caller")
    @effect(key="charge", in_doubt="hold")
    def pay_by_id(cls, pk):
        return "ch_1"

    @durable_task(key="order:{self.pk}", retry="caller", ignore=["self"])
    @effect(key="charge", in_doubt="hold")
    def pay_and_assign(self):
        self.charge_id = f"ch_{Order.objects.count()}"


def pay(request, pk, card):
    order = Payable.objects.select_for_update().get(pk=pk)
    order.charge_id = order.pay(card)
    order.save()
    if "fail" in request.GET:
        raise LookupError
    return HttpResponse()


urlpatterns = [path("<int:pk>/<card>", pay)]


@contextmanager
def rolled_back():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


class Base:
    def setUp(self):
        SENT.clear()
        self.order = Order.objects.create(email="ann@example.com", cents=80)
        self.caught = self.enterContext(warnings.catch_warnings(record=True, action="always"))

    def tearDown(self):
        self.assert_warned()

    def assert_warned(self, *texts):
        ours = [one for one in self.caught if one.category is EffectLogWarning]
        assert [one.filename for one in ours] == [__file__] * len(texts), list(map(str, ours))
        assert all(text in str(one.message) for text, one in zip(texts, ours, strict=True))
        self.caught.clear()

    def sender(self, function=lambda pk: SENT.append(pk) or "ch_1", **options):
        sends = effect(key="charge", name=self.id(), **options or {"in_doubt": "hold"})(function)
        return durable_task(key=lambda pk: f"order:{pk}", name=self.id(), retry="caller")(sends)

    def refused(self, text, call):
        before = len(get_log().sync.list_runs())
        with self.assertRaisesRegex(ConfigurationError, text), transaction.atomic():
            call()
        assert (SENT, len(get_log().sync.list_runs())) == ([], before)


@durable_task(key="order:{order_id}", retry="caller")
@effect(key="charge")
def charge_order(order_id, cents):
    return f"ch_{operation_id()}"


@transaction.atomic
def check_out(order_id):
    order = Order.objects.select_for_update().get(pk=order_id)
    order.charge_id = charge_order(order.pk, order.cents)
    order.save(update_fields=["charge_id"])


class Admitted(Base):
    def test_after_a_rollback_the_repeat_saves_the_recorded_charge(self):
        with rolled_back():
            check_out(self.order.pk)
            first = Order.objects.get(pk=self.order.pk).charge_id
        check_out(self.order.pk)
        assert Order.objects.get(pk=self.order.pk).charge_id == first != ""

    @test.override_settings(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["testserver"], DEBUG=False)
    def test_under_atomic_requests_a_second_card_pays_once(self):
        self.enterContext(mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        for card, error in ("empty", Declined), ("empty", Declined), ("visa?fail", LookupError):
            with self.assertRaises(error):
                test.Client().post(f"/{self.order.pk}/{card}")
            assert Order.objects.get(pk=self.order.pk).charge_id == ""
        test.Client().post(f"/{self.order.pk}/visa")
        assert Order.objects.get(pk=self.order.pk).charge_id == "ch_visa"
        assert [card for card, _ in SENT] == ["empty", "visa"]

    def test_a_class_method_is_admitted(self):
        with transaction.atomic():
            assert Payable.pay_by_id(self.order.pk) == "ch_1"

    def test_an_ignored_row_is_neither_loaded_nor_refreshed(self):
        order = Payable.objects.get(pk=self.order.pk)
        order.email = "unsaved"
        with transaction.atomic():
            order.pay("visa")
        assert (SENT, order.email) == ([("visa", "unsaved")], "unsaved")

    def test_a_method_that_sets_a_field_warns(self):
        with transaction.atomic():
            Payable.objects.get(pk=self.order.pk).pay_and_assign()
        self.assert_warned("set self.charge_id")

    def test_an_async_sender_sends_once(self):
        @self.sender
        async def charge(pk):
            SENT.append(pk)

        with rolled_back():
            async_to_sync(charge)(1)
            async_to_sync(charge)(1)
        assert SENT == [1]

    def test_a_query_of_a_table_that_the_caller_has_not_written_is_quiet(self):
        with transaction.atomic():
            assert self.sender(lambda pk: Order.objects.count())(1) == Order.objects.count()

    def test_a_stored_row_is_refused(self):
        self.refused("values instead of rows", lambda: self.sender()(self.order))

    def test_a_transactional_effect_is_refused(self):
        self.refused("inside a transaction", lambda: self.sender(transactional=True)(1))

    def test_a_call_in_another_tasks_transaction_is_refused(self):
        charge = self.sender()

        @durable_task(key="one", name=f"outer {self.id()}", retry="caller")
        def outer():
            with transaction.atomic():
                charge(1)

        with self.assertRaisesRegex(Exception, "inside a transaction"):
            outer()
        assert SENT == []


class SharedFile(Base, unittest.TestCase):
    def test_it_is_refused_even_before_the_write_lock(self):
        connection.transaction_mode = None
        self.refused("file that stores the runs.*STORE", lambda: self.sender()(1))


class OtherFile(Admitted, unittest.TestCase):
    def test_it_is_refused_after_a_write(self):
        self.refused(
            "has written.*already committed", lambda: self.sender()(Order.objects.create(cents=1).pk)
        )


class Postgres(Admitted, unittest.TestCase):
    def test_after_a_write_only_a_query_of_that_table_is_stopped(self):
        charge = self.sender(lambda pk: SENT.append(pk) if pk == 1 else Order.objects.count())
        with self.assertRaisesRegex(ConfigurationError, "queries the table"), transaction.atomic():
            self.order.save()
            charge(1)
            charge(2)
        assert SENT == [1]

    def test_clicks_that_race_for_the_row_charge_once(self):
        charge = self.sender()

        def click(_):
            with closing(connection), rolled_back():
                return charge(Order.objects.select_for_update().get(pk=self.order.pk).pk)

        with ThreadPoolExecutor(4) as threads:
            assert (set(threads.map(click, range(4))), len(SENT)) == ({"ch_1"}, 1)

    def test_a_wait_for_the_callers_lock_raises_and_leaves_no_doubt(self):
        saves = self.sender(lambda pk: SENT.append(pk) or self.order.save())
        with self.assertRaisesRegex(ConfigurationError, "waits for a lock"), transaction.atomic():
            Order.objects.select_for_update().get(pk=self.order.pk)
            saves(1)
        saves(1)
        assert (SENT, get_log().sync.list_doubts(effect=self.id())) == ([1], [])


class InATest(Admitted, test.TestCase): ...


class WithATemporaryLog(Admitted, test.TestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(temporary_log())


if __name__ == "__main__":
    with connection.schema_editor() as editor:
        editor.create_model(Order)
    unittest.main()
