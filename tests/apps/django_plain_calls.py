"""Tests of plain calls that ``manage.py test shop.plain`` runs. They prepare nothing for effectlog."""
# ruff: noqa: PT027 - Django runs these, without pytest

import asyncio
import warnings
from contextvars import ContextVar

from asgiref.sync import async_to_sync, sync_to_async
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.utils import timezone, translation
from shop import keyed
from shop.models import Order

from effectlog import ConfigurationError, EffectLogWarning, EncodingError, RunFailed, durable_task
from effectlog.django import enqueue, get_log
from effectlog.django.testing import run_tasks, temporary_log


class Calls:
    def setUp(self):
        assert get_log().sync.list_runs() == []
        keyed.SENT.clear()
        self.order = Order.objects.create(pk=1, email="ann@example.com", cents=80)

    def test_the_caller_sees_what_the_task_has_saved(self):
        assert keyed.pay(self.order) == self.order
        assert self.order.charge_id == "ch_1"
        assert keyed.pay(self.order).charge_id == "ch_1"
        assert keyed.SENT == [80]

    async def test_an_async_caller_too(self):
        await keyed.pay_async(self.order)
        assert (self.order.charge_id, keyed.SENT) == ("ch_1", [80])

    def test_a_task_that_calls_it_too(self):
        keyed.pay_all()
        assert keyed.SENT == [80, True]

    def test_also_after_an_error(self):
        dear = Order.objects.create(pk=2, email="ann@example.com", cents=101)
        with self.assertRaisesMessage(keyed.Declined, "too much"):
            keyed.pay(dear)
        assert dear.charge_id == "declined"

    def test_the_caller_can_save_what_the_task_has_only_assigned(self):
        with warnings.catch_warnings(record=True, action="always") as caught:
            keyed.mark(self.order, [])
        unsaved, argument = (str(one.message) for one in caught)
        assert "changed shop.Order.charge_id without saving" in unsaved
        assert "changed its argument seen." in argument
        other = Order.objects.create(pk=2, email="ann@example.com", cents=80)
        with self.assertRaises(keyed.Declined):
            keyed.mark(other, [])
        assert [(one.charge_id, one.cents) for one in (self.order, other)] == [("marked", 70)] * 2

    def test_no_way_makes_a_run_for_unsaved_changes(self):
        self.order.cents = 60
        log = get_log()
        for call in (
            lambda: keyed.pay(self.order),
            lambda: async_to_sync(keyed.pay_async)(self.order),
            lambda: enqueue(keyed.pay, self.order),
            lambda: log.sync.enqueue(keyed.pay, self.order),
            lambda: log.sync.enqueue_many(keyed.pay, [(self.order,)]),
            lambda: async_to_sync(log.enqueue)(keyed.pay, self.order),
        ):
            with self.assertRaisesMessage(EncodingError, "cents"):
                call()
        assert log.sync.list_runs() == []

    def test_a_repeat_may_pass_a_row_that_the_run_has_deleted(self):
        keyed.remove(1, self.order)
        keyed.remove(1, self.order)
        assert not Order.objects.exists()

    def test_a_call_inside_atomic_is_refused_before_a_run_is_made(self):
        for call in (keyed.pay, async_to_sync(keyed.pay_async)):
            cures = r"effectlog\.django\.enqueue.*non_atomic_requests"
            with transaction.atomic(), self.assertRaisesRegex(ConfigurationError, cures):
                call(self.order)
        assert get_log().sync.list_runs() == []
        with self.assertRaisesMessage(ConfigurationError, "inside a transaction"):
            keyed.pay_all(atomic=True)
        assert keyed.SENT == []

    def test_a_call_without_a_key_is_refused_there_too_and_its_cures_charge_once(self):
        with temporary_log():
            with transaction.atomic():
                with self.assertRaisesRegex(ConfigurationError, r"after the atomic\(\) block.*enqueue"):
                    keyed.pay_without_key(self.order)
                assert keyed.SENT == []
                enqueue(keyed.pay_without_key, self.order)
            run_tasks()
            keyed.pay_without_key(Order.objects.create(pk=2, email="ann@example.com", cents=90))
        assert keyed.SENT == [80, 90]

    def test_enqueue_uses_the_key(self):
        with temporary_log():
            with transaction.atomic():
                assert enqueue(keyed.pay, self.order) == "pay:ann@example.com:1"
            run_tasks()
            keyed.pay(self.order)
        assert keyed.SENT == [80]


class InTestCase(Calls, TestCase):
    pass


class InTransactionTestCase(Calls, TransactionTestCase):
    pass


class WithTestData(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.order = Order.objects.create(pk=1, email="ann@example.com", cents=80)
        keyed.pay(cls.order)

    def test_the_data_are_made_with_an_empty_store(self):
        assert self.order.charge_id == "ch_1"
        keyed.pay(self.order)


class WithTheSameTestData(WithTestData):
    pass


class Locale(SimpleTestCase):
    def setUp(self):
        keyed.SENT.clear()
        self.enterContext(translation.override("de"))
        self.enterContext(timezone.override("Asia/Tokyo"))

    @override_settings(EFFECTLOG={"CARRY_LOCALE": True})
    def test_it_is_carried_and_not_compared(self):
        for speak in (keyed.speak, async_to_sync(keyed.speak_async)):
            assert speak("a") == ["Ja", "Asia/Tokyo", ""]
            with translation.override("fr"):
                assert speak("a") == ["Ja", "Asia/Tokyo", ""]
        with self.assertRaises(RunFailed):
            keyed.trip()
        assert keyed.SENT == [["Ja", "Asia/Tokyo"]]

    @override_settings(EFFECTLOG={"CARRY_LOCALE": False})
    def test_an_attempt_never_changes_its_callers_locale(self):
        as_in_asgiref_3_8 = ContextVar("asgiref.local")
        as_in_asgiref_3_8.set({"value": "de"})
        durable_task(key="one", name="clears")(lambda: as_in_asgiref_3_8.get().clear())()
        assert as_in_asgiref_3_8.get() == {"value": "de"}
        assert keyed.locale() == ["Ja", "Asia/Tokyo"]

    def test_lazy_text_is_no_key(self):
        with self.assertRaisesMessage(ConfigurationError, "changes with the active language"):
            keyed.speak(translation.gettext_lazy("Yes"))

    def test_without_the_setting_attempts_start_with_the_defaults(self):
        for speak in (keyed.speak, async_to_sync(keyed.speak_async)):
            with self.assertWarnsRegex(EffectLogWarning, "CARRY_LOCALE"):
                assert speak("a", translation.gettext_lazy("No")) == ["Yes", "UTC", "Nein"]
        with warnings.catch_warnings(record=True, action="always") as caught:
            with override_settings(EFFECTLOG={"CARRY_LOCALE": False}):
                keyed.speak("b")
            with translation.override("en"), timezone.override(None):
                keyed.speak("c")
        assert caught == []
        assert keyed.locale() == ["Ja", "Asia/Tokyo"]


@override_settings(EFFECTLOG={"CARRY_LOCALE": False})
class InASyncViewUnderAsgi(SimpleTestCase):
    async def test_an_undo_does_not_wait_for_the_views_thread(self):
        with self.assertRaises(keyed.Declined):
            await sync_to_async(keyed.trip)()

    async def test_the_view_may_run_a_loop_of_its_own(self):
        assert await sync_to_async(asyncio.run)(keyed.echo("a")) == "a"


class AfterTheCommit(TestCase):
    @override_settings(EFFECTLOG={"CARRY_LOCALE": True})
    def test_a_run_has_the_locale_of_its_enqueue(self):
        with transaction.atomic(), translation.override("fr"):
            key = enqueue(keyed.speak, "a")
        run_tasks()
        assert get_log().sync.find_run(keyed.speak, key).result(20) == ["Oui", "UTC", ""]
