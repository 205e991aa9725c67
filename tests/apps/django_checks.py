"""Tests that ``manage.py test`` runs in the shop of docs/guides/django.md, as ``shop.test_more``."""
# ruff: noqa: PT027 - Django runs these, without pytest

import gc
import re
from contextlib import suppress
from datetime import timedelta
from importlib import import_module

from django.conf import settings
from django.contrib.auth.models import Group, User
from django.core import mail
from django.db import connection, transaction
from django.test import Client, TestCase, override_settings
from django.utils import timezone
from shop import more
from shop.models import Order
from shop.tasks import fulfil, task

from effectlog import ConfigurationError, EncodingError
from effectlog.django import enqueue, get_log
from effectlog.django.testing import run_tasks, temporary_log

errors, signals = (import_module(task.__module__.replace("base", n)) for n in ("exceptions", "signals"))
BACKEND = "effectlog.django.mail.EmailBackend"
OUR_MAIL = (
    {"MAILERS": {"default": {"BACKEND": BACKEND}}}
    if hasattr(settings, "MAILERS")
    else {"EMAIL_BACKEND": BACKEND}
)


class WithoutPreparation(TestCase):
    def test_a_view_does_not_use_the_real_store(self):
        with self.captureOnCommitCallbacks(execute=True):
            response = self.client.post("/order/", {"email": "ann@example.com", "cents": 1})
        assert fulfil.get_result(response.json()["result"]).status == "READY"
        assert ":memory:" in repr(get_log())

    async def test_an_async_view_can_be_the_first_to_use_the_log(self):
        await get_log().close()
        assert await get_log().list_runs() == []

    def test_a_misspelled_setting_is_refused(self):
        with override_settings(EFFECTLOG={"STOR": "x"}), self.assertRaisesRegex(ConfigurationError, "STOR'"):
            enqueue(more.note, "a")


class WithLog(TestCase):
    def setUp(self):
        self.log = self.enterContext(temporary_log()).sync


class Tasks(WithLog):
    def test_a_result_follows_its_run(self):
        result = more.describe.enqueue((1, 2), task="kept")
        assert (result.status, result.started_at, result.attempts) == ("READY", None, 0)
        run_tasks()
        result.refresh()
        assert result.return_value == [1, result.id, [[1, 2]], {"task": "kept"}]
        assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
        stored = more.describe.get_result(result.id)
        assert (stored.args, stored.kwargs, stored.errors) == ([[1, 2]], {"task": "kept"}, [])

    def test_a_failure_has_its_errors_and_signals(self):
        seen = []

        def listen(task_result, **_):
            seen.append((task_result.status, len(task_result.errors)))

        for signal in signals.task_enqueued, signals.task_started, signals.task_finished:
            signal.connect(listen)
            self.addCleanup(signal.disconnect, listen)
        result = more.refuse.enqueue()
        with self.assertLogs("effectlog", "ERROR"):
            run_tasks()
        result.refresh()
        assert (result.status, result.attempts) == ("FAILED", 3)
        assert [error.exception_class for error in result.errors] == [KeyError] * 3
        assert "no such thing" in result.errors[0].traceback
        assert seen[:4] == [("READY", 0), ("RUNNING", 0), ("FAILED", 1), ("RUNNING", 1)]

    def test_run_after_delays_the_run(self):
        at = timezone.now().replace(microsecond=0) + timedelta(hours=1)
        later, now = more.describe.using(run_after=at).enqueue(), more.describe.enqueue()
        run_tasks()
        assert [more.describe.get_result(one.id).status for one in (later, now)] == ["READY", "SUCCESSFUL"]
        assert self.log.list_runs(idempotency_key=later.id)[0].due_at == at

    def test_a_task_that_sleeps_frees_the_worker(self):
        result = more.remind_tomorrow.enqueue()
        run_tasks()
        result.refresh()
        assert (result.status, result.errors, self.log.list_runs()[0].state) == ("READY", [], "waiting")

    def test_other_ids_have_no_result(self):
        other = enqueue(more.note, "a")
        run_tasks()
        for unknown in other, "missing", "", "\0", "x" * 1000:
            self.assertRaises(errors.TaskResultDoesNotExist, more.describe.get_result, unknown)

    def test_a_rollback_and_bad_arguments_enqueue_nothing(self):
        with suppress(ValueError), transaction.atomic():
            more.describe.enqueue()
            raise ValueError
        self.assertRaises(TypeError, more.describe.enqueue, object())
        self.assertRaises(TypeError, enqueue, more.note)
        self.assertRaises(EncodingError, enqueue, more.note, object())
        self.assertRaisesRegex(errors.TaskException, "priority", more.describe.using, priority=1)
        run_tasks()
        assert self.log.list_runs() == []

    def test_a_second_attempt_finds_the_runs_that_the_first_enqueued(self):
        enqueue(more.enqueue_then_fail)
        run_tasks()
        runs = self.log.list_runs(state="succeeded")
        assert sorted(run.task.split(".")[-1] for run in runs) == [
            *("describe", "describe", "enqueue_then_fail", "note", "note")
        ]

    def test_a_parent_that_waits_is_finished_too(self):
        key = enqueue(more.wait_for_child)
        run_tasks()
        assert self.log.find_run(more.wait_for_child, key).record().result == "child"

    def test_tasks_see_the_rows_of_the_test_and_leave_its_connection_open(self):
        Order.objects.create(email="ann@example.com", cents=1)
        before, result = connection.connection, more.count_orders.enqueue()
        run_tasks()
        assert more.count_orders.get_result(result.id).return_value == 1
        assert self.log.run(more.query_async) == 2
        assert more.query_in_threads.once("key") == 3
        gc.collect()
        assert (Order.objects.count(), connection.connection) == (1, before)

    async def test_async_code_enqueues_and_calls_once(self):
        await Order.objects.acreate(email="ann@example.com", cents=1)
        assert (await more.describe.aenqueue()).status == "READY"
        assert await more.query_async.once("key") == 2


@override_settings(**OUR_MAIL)
class Mail(WithLog):
    def test_a_second_attempt_sends_no_mail_again(self):
        assert self.log.run(more.mail_then_fail) == [1, 1, 1, 1]
        assert [one.subject for one in mail.outbox[:4]] == ["Skipped later", "Twin", "Twin", "Twin"]
        (*_, first, second, named), (run,) = mail.outbox, self.log.list_runs()
        assert (len(mail.outbox), len(run.attempts)) == (5, 2)
        ids = {one.message()["Message-ID"].strip("<").split("@")[0] for one in (first, second)}
        assert len(ids & {effect.operation_id for effect in run.effects}) == 2
        assert named.message().get_all("Message-ID") == ["<own@example.com>"]
        assert "X-Effect-Key" not in named.message()
        assert "mail:named" in [effect.key for effect in run.effects]

    def test_recipients_in_another_order_are_the_same_mail(self):
        self.log.run(more.mail_to_a_set)
        (run,) = self.log.list_runs()
        assert (len(run.attempts), len(mail.outbox)) == (2, 1)

    def test_an_async_task_records_its_effects_and_its_mail(self):
        more.greet_and_mail.enqueue()
        run_tasks()
        (run,) = self.log.list_runs(state="succeeded")
        assert [effect.key.partition(":")[0] for effect in run.effects] == ["greet", "mail"]
        assert [one.body for one in mail.outbox] == [run.effects[0].operation_id]

    def test_mail_outside_a_task_passes_through(self):
        assert [more.mail_to.__wrapped__("ann@example.com") for _ in range(2)] == [1, 1]
        assert [one.extra_headers for one in mail.outbox] == [{}, {}]


def in_finance(request, action, name):
    return request.user.groups.filter(name="finance").exists()


def staff_may_look(request, action, name):
    return action == "look" or request.user.is_superuser


async def in_finance_async(request, action, name):
    return await request.user.groups.filter(name="finance").aexists()


async def in_finance_without_await(request, action, name):
    return in_finance_async(request, action, name)


class Page(WithLog):
    def setUp(self):
        super().setUp()
        enqueue(more.refund, 1999)
        run_tasks()
        (question,) = self.log.list_questions()
        self.run_id = question.run_id
        self.form = f"/effectlog/runs/{question.run_id}/questions/{question.id}"
        self.client = Client(enforce_csrf_checks=True)

    def log_in(self, **rights):
        self.client.force_login(user := User.objects.create(username="ann", **rights))
        return user

    def approve(self, **headers):
        kind = "application/x-www-form-urlencoded"
        return self.client.post(self.form, "answer=approve", kind, headers=headers).status_code

    def approver(self):
        return self.log.get_run(self.run_id).record().questions[0].by

    def test_visitors_and_customers_are_sent_to_the_login(self):
        for _ in range(2):
            assert self.client.get("/effectlog/runs").url == "/admin/login/?next=/effectlog/runs"
            assert self.approve(origin="http://testserver") == 302
            User.objects.all().delete()
            self.log_in()
        assert self.approver() is None

    def test_staff_see_nothing_and_learn_the_way_on(self):
        self.log_in(is_staff=True)
        for page in "", "runs", f"runs/{self.run_id}", self.form.removeprefix("/effectlog/"):
            response = self.client.get(f"/effectlog/{page}")
            self.assertContains(response, "EFFECTLOG['AUTHORIZE']", status_code=403)
        assert (self.approve(origin="http://testserver"), self.approver()) == (403, None)
        assert self.client.get("/admin/").status_code == 200

    @override_settings(EFFECTLOG={"AUTHORIZE": "shop.test_more.staff_may_look"})
    def test_a_rule_lets_staff_look_but_not_decide(self):
        self.log_in(is_staff=True)
        response = self.client.get("/effectlog/")
        self.assertContains(response, "payout")
        self.assertNotContains(response, "1999 cents")
        assert "default-src 'none'" in response["Content-Security-Policy"]
        assert (self.approve(origin="http://testserver"), self.approver()) == (403, None)

    def test_only_a_post_from_the_page_decides_and_has_the_name_of_the_user(self):
        self.log_in(is_staff=True, is_superuser=True)
        for headers in {}, {"origin": "http://other.example"}, {"sec-fetch-site": "same-site"}:
            assert (self.approve(**headers), self.approver()) == (403, None)
        assert (self.approve(origin="http://testserver"), self.approver()) == (303, "ann")

    def test_every_link_stays_below_the_prefix(self):
        self.log_in(is_staff=True, is_superuser=True)
        links = set(re.findall(r'href="(/[^"]*)"', self.client.get("/effectlog/").content.decode()))
        assert {"/effectlog/static/page.css", self.form} <= links
        assert {self.client.get(link).status_code for link in links} == {200}
        assert self.client.get("/effectlog/runs/é").status_code == 404
        self.assertNotContains(self.client.get("/effectlog/runs?state=failed"), self.run_id)

    def test_a_superuser_may_erase_only_if_the_project_switches_it_on(self):
        user, form = self.log_in(is_staff=True, is_superuser=True), f"/effectlog/runs/{self.run_id}/erase"
        self.assertContains(self.client.get(form), "EXTRA_ACTIONS", status_code=403)
        assert self.client.post(form, headers={"origin": "http://testserver"}).status_code == 403
        with override_settings(EFFECTLOG={"EXTRA_ACTIONS": ["erase"]}):
            self.assertContains(self.client.get(form), "it is held")
            User.objects.filter(pk=user.pk).update(is_superuser=False)
            assert self.client.get(form).status_code == 403

    def test_an_async_rule_is_awaited(self):
        user = self.log_in(is_staff=True)
        for rule in "in_finance_async", "in_finance_without_await":
            with override_settings(EFFECTLOG={"AUTHORIZE": f"shop.test_more.{rule}"}):
                assert (self.approve(origin="http://testserver"), self.approver()) == (403, None)
                assert self.client.get("/effectlog/").status_code == 403
                user.groups.add(Group.objects.get_or_create(name="finance")[0])
                assert self.client.get(self.form).status_code == 200
                user.groups.clear()

    @override_settings(EFFECTLOG={"AUTHORIZE": "shop.test_more.in_finance"})
    def test_own_rules_may_use_the_orm(self):
        user = self.log_in(is_staff=True)
        assert self.client.get("/effectlog/").status_code == 403
        user.groups.create(name="finance")
        assert (self.approve(origin="http://testserver"), self.approver()) == (303, "ann")
