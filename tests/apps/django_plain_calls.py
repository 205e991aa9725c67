"""Tests of plain calls that ``manage.py test shop.plain`` runs. They prepare nothing for effectlog."""
# ruff: noqa: PT027 - Django runs these, without pytest

import asyncio
import datetime as dt
import warnings
from contextvars import ContextVar
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from unittest.mock import patch

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib import admin
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.urls import path
from django.utils import timezone, translation
from shop import keyed
from shop.models import Order

from effectlog import ConfigurationError, EncodingError, Retry, RunFailed, durable_task, effect
from effectlog.django import enqueue, get_log
from effectlog.django.testing import run_tasks, temporary_log


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


@durable_task(retry=Retry(max_attempts=1))
def refuse():
    raise Frozen(1)


@durable_task(retry=Retry(max_attempts=1))
async def refuse_async():
    raise Frozen(1)


def local_times():
    days = (dt.datetime(2030, month, 1, tzinfo=dt.UTC) for month in (1, 7))
    return [timezone.localtime(day).isoformat() for day in days]


durable_local_times = durable_task(local_times)
durable_language = durable_task(name="language")(lambda: translation.get_language())  # noqa: PLW0108
site = admin.AdminSite(name="speaking")


@durable_task(key="say:{pk}")
@effect(key="say", in_doubt="hold")
def say(pk):
    keyed.SENT.append(keyed.locale())


@admin.register(Order, site=site)
class OrderAdmin(admin.ModelAdmin):
    actions = ("speak",)

    def speak(self, request, orders):
        say(orders.get().pk)


urlpatterns = [path("admin/", site.urls)]


class InTheAdmin:
    def test_a_call_under_atomic_requests_has_the_language_of_its_request(self):
        middleware = [*settings.MIDDLEWARE, "django.middleware.locale.LocaleMiddleware"]
        self.enterContext(override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=middleware))
        self.enterContext(patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        self.addCleanup(translation.deactivate)
        self.client.force_login(User.objects.create_superuser("ann"))
        form = {"action": "speak", "_selected_action": self.order.pk}
        for language in "de", "fr":
            response = self.client.post("/admin/shop/order/", form, headers={"accept-language": language})
            assert response.status_code == 302
        assert keyed.SENT == [["Ja", "UTC"]]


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


class InTestCase(Calls, InTheAdmin, TestCase):
    pass


class InTransactionTestCase(Calls, InTheAdmin, TransactionTestCase):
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

    def test_a_frozen_error_passes_it_unchanged(self):
        for call in refuse, async_to_sync(refuse_async):
            with self.assertRaises(Frozen):
                call()

    def test_lazy_text_is_no_key(self):
        with self.assertRaisesMessage(ConfigurationError, "changes with the active language"):
            keyed.speak(translation.gettext_lazy("Yes"))

    def test_by_default_a_call_carries_it_and_an_enqueue_does_not(self):
        for speak in (keyed.speak, async_to_sync(keyed.speak_async)):
            assert speak("a", translation.gettext_lazy("No")) == ["Ja", "Asia/Tokyo", "Nein"]
        assert keyed.locale() == ["Ja", "Asia/Tokyo"]
        run = get_log().sync.enqueue(keyed.speak, "b")
        run_tasks()
        assert run.result(20) == ["Yes", "UTC", ""]

    @override_settings(EFFECTLOG={"CARRY_LOCALE": False})
    def test_the_setting_turns_that_off(self):
        assert keyed.speak("a") == ["Yes", "UTC", ""]

    def test_every_kind_of_zone_gives_the_task_its_callers_local_times(self):
        zones = [dt.UTC, timezone.get_fixed_timezone(-330), dt.timezone(dt.timedelta(hours=2), "Mine")]
        zones.append(dt.timezone(dt.timedelta(hours=9)))
        if find_spec("dateutil"):
            tz = import_module("dateutil.tz")
            zones += [tz.gettz("Europe/Berlin"), tz.tzutc(), tz.tzoffset(None, 3600)]
        for zone in zones:
            with timezone.override(zone):
                assert durable_local_times() == local_times()
        with translation.override(None):
            assert keyed.speak("a") == [*keyed.locale(), ""]
        stored = ["de", None, 7200.0, "Mine"]  # Stores have this form, so it must stay readable.
        with import_module("effectlog.django.locale").entered(stored):
            assert timezone.get_current_timezone() == zones[2]
            assert import_module("effectlog.django.locale").read(called=True) == stored

    @override_settings(USE_TZ=False, TIME_ZONE=None)
    def test_a_project_without_a_time_zone_carries_its_language(self):
        assert durable_language() == "de"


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
